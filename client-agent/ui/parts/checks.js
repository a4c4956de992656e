/** Checks with what they say. */

import { config } from '../config.js';
import { request } from '../data/request.js';
import { byName } from '../model/order.js';
import { byTone, changedAt, toneOf } from '../model/health.js';
import { html, useState } from '../ui.js';
import { Act } from './dialog.js';
import { Sign, Since, useFirst } from './words.js';

/** Types of checks that no agent runs by itself. */
const TOLD = ['', 'ttl', 'alias', 'maintenance'];

/**
 * @param {{all: Check[], dc: string, may: (check: Check) => boolean, skew?: number, mixed?: boolean}} props
 *   `may`: whether the token may have it run; `mixed`: they are of several instances
 */
export function Checks({ all, dc, may, skew, mixed }) {
  const [sorted, more] = useFirst([...all].sort((a, b) => byTone(toneOf(a), toneOf(b)) || byName(a.ServiceID, b.ServiceID)), 15);
  // Only the agent that runs a check can run it now.
  const runs = (/** @type {Check} */ check) =>
    dc === config.datacenter && check.Node === config.node && !TOLD.includes(check.Type ?? '') && may(check);
  return html`<ul class="checks">${sorted.map(
    (check) => html`<li key=${check.CheckID}><${Sign} tone=${toneOf(check)} />
      <div><p>${mixed && check.ServiceID && html`<span class="name">${check.ServiceID}</span> `}${check.Name} <span class="dim">${changedAt(check) !== undefined && html`for <${Since} at=${changedAt(check)} skew=${skew} />`}</span></p>
      ${check.Notes && html`<p class="dim">${check.Notes}</p>`}
      ${check.Output && html`<pre>${check.Output.trimEnd()}</pre>`}
      ${runs(check) && html`<${Run} id=${check.CheckID} />`}</div></li>`,
  )}</ul>${more}`;
}

/** Runs a check and shows what came of it: the catalog learns of another output only after minutes. @param {{id: string}} props */
function Run({ id }) {
  const [run, set] = useState(/** @type {{Status: string, Output: string, at: number} | undefined} */ (undefined));
  const act = async () => set({ ...(await request('PUT', `/v1/agent/check/run/${encodeURIComponent(id)}`)), at: Date.now() });
  return html`<p class="run"><${Act} class="quiet" act=${act}>Run now<//>
      ${run && html` <span role="status">${run.Status} <span class="dim"><${Since} at=${run.at} /> ago</span></span>`}</p>
    ${run?.Output && html`<pre>${run.Output.trimEnd()}</pre>`}`;
}
