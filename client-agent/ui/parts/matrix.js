/** How each datacenter reaches each other one, as each of them sees it: a partition stands out. */

import { historyPath, RECENT } from '../data/federation.js';
import { useReads } from '../data/live.js';
import { asUsual, datacenters, linkLine, linkTone, memory } from '../model/federation.js';
import { isCurrent } from '../model/state.js';
import { to } from '../route.js';
import { html } from '../ui.js';
import { Link } from './words.js';

/** @param {{all: Datacenter[]}} props our own first */
export function Matrix({ all }) {
  const others = all.slice(1);
  const answers = useReads(others.map(({ name }) => ({ path: historyPath(RECENT, name), every: 10_000 })));
  const seen = [all, ...answers.map((answer) => datacenters(answer?.data?.Sites ?? [], memory(), Date.now()).map((dc) => asUsual(dc, answer?.data.History)))];
  const cell = (/** @type {number} */ from, /** @type {number} */ of) => {
    if (from === of) return html`<span class="dim">–</span>`;
    if (from === 0) return html`<span class=${all[of].link.tone}>${all[of].link.text}</span>`;
    const dc = seen[from].find((one) => one.name === all[of].name);
    const answer = answers[from - 1];
    if (!dc || !isCurrent(all[from], answer)) return html`<span class="dim" title=${answer?.error ?? ''}>${answer ? 'unknown' : '…'}</span>`;
    return html`<span class=${linkTone(dc)}>${linkLine(dc)}</span>`;
  };
  return html`<section><h2>Links of each datacenter</h2>
    <div class="scroll"><table class="facts matrix" aria-label="Links of each datacenter">
      <thead><tr><th scope="col">from</th>${all.map(({ name }) => html`<th key=${name} scope="col">to ${name}</th>`)}</tr></thead>
      <tbody>${all.map(({ name }, from) => html`<tr key=${name}><th scope="row"><${Link} to=${to.datacenter(name)}>${name}<//></th>
        ${all.map((one, of) => html`<td key=${one.name}>${cell(from, of)}</td>`)}</tr>`)}</tbody>
    </table></div></section>`;
}
