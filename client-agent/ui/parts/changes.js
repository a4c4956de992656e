/** Changes of links, the last first. */

import { to } from '../route.js';
import { html } from '../ui.js';
import { Link, Sign, Since, useFirst } from './words.js';

/** @param {{all: Told[], first: number, look?: (at: number) => void}} props `first`: how many are shown at first; `look` shows the map as it was then */
export function LinkChanges({ all, first, look }) {
  const [shown, more] = useFirst(all, first);
  if (!all.length) return null;
  return html`<section><h2>Link changes</h2>
    <ul class="causes">${shown.map((change, i) => html`<${LinkChange} key=${`${change.at} ${change.dc} ${i}`} change=${change} look=${look} />`)}</ul>${more}</section>`;
}

/** @param {{change: Told, look?: (at: number) => void}} props */
export function LinkChange({ change: { dc, tone, text, output, at }, look }) {
  const when = html`<${Since} at=${at} /> ago`;
  const back = html`<button type="button" class="quiet" title="Show the map at that time" onClick=${() => look?.(at)}>${when}</button>`;
  return html`<li><${Sign} tone=${tone} word=${text} />
    <div><p><${Link} to=${to.datacenter(dc)} class="name">${dc}<//> ${text}</p>
    ${output && html`<p class="output" title=${output}>${output}</p>`}</div>
    <span class="when">${look ? back : when}</span></li>`;
}
