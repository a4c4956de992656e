/** The decision behind a service's name, as `causeway resolve` prints it. */

import { inDc, useRead } from '../data/live.js';
import { span } from '../model/time.js';
import { html } from '../ui.js';
import { useFirst } from './words.js';

/** The agent is asked only while the section is open, since it follows every target for the answer. Without `dc`, the name may fail over. @param {{name: string, dc?: string}} props */
export function Resolution({ name, dc }) {
  const query = dc ? `?${inDc(dc)}` : '';
  const answer = useRead(`/v1/internal/resolve/${encodeURIComponent(name)}${query}`, { every: 2000 });
  if (!answer) return html`<p class="note waiting">Resolving …</p>`;
  const decision = /** @type {Decision | undefined} */ (answer.data);
  if (!decision) return html`<p class="note warn">The agent could not explain the lookup: ${answer.error}</p>`;

  const through = decision.IsVirtual ? ', which leads through the gateways' : '';
  const addresses = decision.Addresses.join(', ') || 'the addresses of instances that your permissions hide';
  return html`
    <p>${decision.Rules.join(' ')}</p>
    <ul>
      ${decision.Targets.map((target) => html`<${ConsideredTarget} key=${`${target.Datacenter} ${target.Service} ${target.Subset}`} target=${target} />`)}
      ${decision.Skipped.map((reason) => html`<li key=${reason} class="dim">Skipped: ${reason}</li>`)}
    </ul>
    <p>A program on the agent's machine gets ${decision.Error ? `no address: ${decision.Error}` : `${addresses}${through}`}.</p>`;
}

/** @param {{target: Target}} props */
function ConsideredTarget({ target }) {
  const [shown, more] = useFirst(target.Instances, 12);
  const name = `${target.Service}${target.Subset && ` (subset ${target.Subset})`} in ${target.Datacenter}`;
  const age = target.AgeMs === null ? '' : target.AgeMs ? `, ${span(target.AgeMs)} old` : ', current';
  return html`<li>
    ${target.Chosen ? html`<strong>${name} answers</strong>` : name}${age}: ${target.Reason}
    <ul>${shown.map((one) => html`<li key=${`${one.Node} ${one.ID}`} class=${one.LeftOut && 'dim'}>
      ${one.ID} on ${one.Node}, <code>${one.Address}</code>: ${one.LeftOut ? `left out, because ${one.LeftOut}` : `weight ${one.Weight}`}</li>`)}</ul>
    ${more}
    ${target.Hidden > 0 && html`<p class="dim">${target.Hidden} more instances are hidden by your permissions.</p>`}
  </li>`;
}
