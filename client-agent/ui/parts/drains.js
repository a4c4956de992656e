/** The drains that are in effect, with the time that each has left. */

import { openLine, subject } from '../model/drains.js';
import { list } from '../model/federation.js';
import { span } from '../model/time.js';
import { to } from '../route.js';
import { html } from '../ui.js';
import { Forecast } from './forecast.js';
import { Link, Sign } from './words.js';

/** @param {{drains: Drain[], unread: string[], error?: string, forecasts: Map<string, Answer | undefined>, button?: (drain: Drain) => any}} props
 *   `button` is given on the page of the drained datacenter */
export function Drains({ drains, unread, error, forecasts, button }) {
  if (!drains.length) return error && html`<p class="note">Drains are not shown: ${error}.</p>`;
  // A list that cannot be read any more may have changed.
  const isOld = (/** @type {Drain} */ drain) => drain.by.every((dc) => unread.includes(dc));
  const sign = (/** @type {Drain} */ drain) => {
    if (isOld(drain)) return html`<${Sign} tone="none" />`;
    return forecasts.get(subject(drain))?.data?.MovesNothing ? html`<${Sign} tone="warn" word="moves nothing" />` : html`<${Sign} tone="off" word="planned" />`;
  };
  return html`<h2>Drains</h2>
    <ul class="causes drains">${drains.map((drain) => html`<li key=${subject(drain)}>
      ${sign(drain)}
      <div><p><${Link} to=${to.datacenter(drain.dc)} class="name">${subject(drain)}<//> ${isOld(drain) ? 'was drained when that could last be read' : 'is drained'}, ${span(drain.ends - Date.now(), true)} left${drain.keep > 0 && `, and keeps ${drain.keep}% of its lookups`}</p>
      ${drain.reason && html`<p>${drain.reason}</p>`}
      <p class="dim">${openLine(drain, unread)}</p>
      <p class="dim">In effect in ${list(drain.by)}.${unread.length > 0 && html` <span class="warn">Not confirmed for ${list(unread)}.</span>`}</p>
      ${drain.missing.length > 0 && html`<p class="warn">Not in effect in ${list(drain.missing)}. Start the drain again, or end it.</p>`}
      ${forecasts.has(subject(drain))
        ? html`<${Forecast} answer=${forecasts.get(subject(drain))} hasBegun open=${Boolean(button)} />`
        : html`<p class="dim"><code>causeway federation what-if ${drain.dc}</code> lists what has moved.</p>`}
      ${button?.(drain)}</div></li>`)}</ul>`;
}
