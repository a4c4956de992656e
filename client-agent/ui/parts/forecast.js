/** What a drain moves and leaves, as `causeway federation what-if` and `drain` print it. */

import { capital, count } from '../model/federation.js';
import { html } from '../ui.js';
import { useFirst, withCode } from './words.js';

/** Services that are listed at first. */
const LISTED = 6;

/** @param {{title: string, all: [string, string][], open: boolean}} props */
function Services({ title, all, open }) {
  const [shown, more] = useFirst(all, LISTED);
  if (!all.length) return null;
  return html`<details open=${open}><summary>${title}: ${count(all.length, 'service')}</summary>
    <ul class="plain">${shown.map(([name, text]) => html`<li key=${name}><b>${name}</b>: ${text}</li>`)}</ul>${more}</details>`;
}

/** @param {{answer?: Answer, hasBegun: boolean, open?: boolean}} props `open`: whether the lists are unfolded */
export function Forecast({ answer, hasBegun, open = true }) {
  if (!answer) return html`<p class="note waiting">Asking all datacenters what moves …</p>`;
  if (answer.error) return html`<p class="note warn">It is not known what moves: ${answer.error}</p>`;
  /** @type {Forecast} */
  const { Moved: moved, Away: away, Unmoved: unmoved, Held: held, Warnings: warnings, Notes: notes } = answer.data;
  return html`<div class="forecast">
    ${warnings.map((text) => html`<p key=${text} class="note warn">${withCode(/^(the|it|a|more) /.test(text) ? capital(text) : text)}</p>`)}
    <${Services} title=${hasBegun ? 'Moved' : 'Will move'} all=${Object.entries(moved)} open=${open} />
    <${Services} title="Answered elsewhere in any case" all=${Object.entries(away)} open=${false} />
    <${Services} title=${hasBegun ? 'Stayed' : 'Will stay'} all=${Object.entries({ ...unmoved, ...held })} open=${open} />
    ${open && notes.map((text) => html`<p key=${text} class="note">${capital(text)}</p>`)}
  </div>`;
}
