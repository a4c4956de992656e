/** What stands where answers are missing, old or cut: never an empty list without a word. */

import { useGuest, useOwnToken } from '../data/identity.js';
import { list } from '../model/federation.js';
import { html } from '../ui.js';
import { openSettings } from './frame.js';
import { Since } from './words.js';

/** Says that the token may not read something, or only a part of it, and leads to another one. @param {{what: string, part?: boolean}} props */
export function Denied({ what, part }) {
  const { state } = useOwnToken();
  const texts = {
    known: part ? 'Some results are hidden from this token.' : `This token lacks permission to read ${what}.`,
    unknown: 'The agent does not know this token: it may have expired or been deleted.',
    missing: part ? 'Some results are hidden because you use no token.' : `You need a token to read ${what}.`,
  };
  return html`<p class="note">${texts[state]} <button type="button" onClick=${openSettings}>${state === 'missing' ? 'Enter a token' : 'Use another token'}</button></p>`;
}

/**
 * Shows its children once there is something to show, with what is to be said of it.
 * @param {{of: (Answer | undefined)[], whose?: string[], what: string, empty?: boolean, none?: any, selected?: boolean, children?: any}} props
 *   `whose`: datacenters of the answers, where there are several; `what` is read; `empty`: there is nothing; `none` says so;
 *   `selected`: some of `what` are asked for, so a token that is shown none may still see others
 */
export function Answers({ of, whose = [], what, empty, none, selected, children }) {
  const guest = useGuest();
  const refused = of.find((answer) => answer && answer.data === undefined);
  if (refused) {
    if (refused.status === 403) return html`<${Denied} what=${what} />`;
    return html`<p class="note bad" role="alert">Cannot read ${what}: ${refused.error}</p>`;
  }
  if (of.some((answer) => !answer)) return html`<p class="note waiting">Reading ${what} …</p>`;
  const old = of.flatMap((answer, i) => (answer?.asOf === undefined ? [] : [{ ...answer, name: whose[i] }]));
  const filtered = of.some((answer) => answer?.filtered || (guest && empty));
  const hidden = filtered && empty && !selected;
  return html`
    ${old.length > 2 && whose.length
      ? html`<p class="note warn">The data of ${list(old.map(({ name }) => name))} is up to <${Since} at=${Math.min(...old.map(({ asOf = 0 }) => asOf))} /> old.</p>`
      : old.map(({ name, asOf, error }) => html`<p key=${name} class="note warn">${name ? `The data of ${name}` : 'This data'} is <${Since} at=${asOf} /> old: ${error ?? 'the datacenter is unreachable or has no leader'}.</p>`)}
    ${filtered && html`<${Denied} what=${what} part=${!hidden} />`}
    ${hidden ? '' : empty ? html`<p class="note">${none ?? `There are no ${what}.`}</p>` : children}
  `;
}
