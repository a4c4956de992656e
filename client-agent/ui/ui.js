/** What every page is written with: Preact by tagged templates. */

import { createContext, Fragment, h, render } from './vendor/preact.js';
import htm from './vendor/htm.js';

export { useContext, useEffect, useErrorBoundary, useLayoutEffect, useMemo, useRef, useState } from './vendor/hooks.js';
export { createContext, Fragment, render };

/**
 * An element from a template. Every tag must be closed. What is put in is text, whatever it holds.
 * @type {(strings: TemplateStringsArray, ...values: any[]) => any}
 */
export const html = htm.bind(h);
