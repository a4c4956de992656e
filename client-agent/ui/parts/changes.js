/** A change of a link. */

import { to } from '../route.js';
import { html } from '../ui.js';
import { Link, Sign, Since } from './words.js';

/** @param {{change: Told, look?: (at: number) => void}} props */
export function LinkChange({ change: { dc, tone, text, output, at }, look }) {
  const when = html`<${Since} at=${at} /> ago`;
  const back = html`<button type="button" class="quiet" title="Show the map at that time" onClick=${() => look?.(at)}>${when}</button>`;
  return html`<li><${Sign} tone=${tone} word=${text} />
    <div><p><${Link} to=${to.datacenter(dc)} class="name">${dc}<//> ${text}</p>
    ${output && html`<p class="output">${output}</p>`}</div>
    <span class="when">${look ? back : when}</span></li>`;
}
