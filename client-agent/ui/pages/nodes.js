/** Nodes of one datacenter. */

import { useReads } from '../data/live.js';
import { Answers } from '../parts/answers.js';
import { Search, Table, useSearch } from '../parts/table.js';
import { Tags } from '../parts/values.js';
import { Link, Sign, Since } from '../parts/words.js';
import { byName } from '../model/order.js';
import { byTone, changedAt, toneOf } from '../model/health.js';
import { nodeTone } from '../model/nodes.js';
import { to } from '../route.js';
import { html, useMemo } from '../ui.js';

/** @param {{dc: string}} props */
export function Nodes({ dc }) {
  const query = `stale&dc=${encodeURIComponent(dc)}`;
  // The nodes and what fails: all checks of all nodes would be a hundred times as much.
  const answers = useReads([{ path: `/v1/catalog/nodes?${query}` }, { path: `/v1/health/state/critical?${query}` }, { path: `/v1/health/state/warning?${query}` }]);
  const [nodes, critical, warning] = answers;
  const rows = useMemo(
    () => together(nodes?.data ?? [], [...(critical?.data ?? []), ...(warning?.data ?? [])]),
    answers.map((answer) => answer?.id),
  );
  const found = useSearch(rows, (row) => row.text);
  const columns = [
    { name: '', class: 'state', cell: (/** @type {Row} */ row) => html`<${Sign} tone=${row.tone} />` },
    { name: 'Name', class: 'main', sort: (/** @type {Row} */ row) => row.name, cell: (/** @type {Row} */ row) => html`<${Link} to=${to.node(dc, row.name)} title=${row.name}>${row.name}<//>` },
    { name: 'Address', class: 'wide', sort: (/** @type {Row} */ row) => row.address, cell: (/** @type {Row} */ row) => html`<code>${row.address}</code>` },
    {
      name: 'Health', sort: (/** @type {Row} */ row) => -row.failing.length,
      cell: (/** @type {Row} */ row) => html`<span class=${row.tone} title=${row.said}>${row.said}</span> ${row.since !== undefined && html`<span class="dim wide">for <${Since} at=${row.since} skew=${nodes?.skew} /></span>`}`,
    },
    { name: 'Meta', class: 'wide', cell: (/** @type {Row} */ row) => html`<${Tags} all=${row.meta} />` },
  ];
  return html`
    <header class="head"><h1 tabindex="-1">Nodes <small>in ${dc}</small></h1><${Search} label="Name, address or metadata" shown=${found.length} all=${rows.length} units=${['node', 'nodes']} /></header>
    <${Answers} of=${answers} what="nodes" empty=${!rows.length}>
      <${Table} label="Nodes" columns=${columns} rows=${found} id=${(/** @type {Row} */ row) => row.name} />
      ${!found.length && html`<p class="note">No node matches.</p>`}
    <//>`;
}

/**
 * @typedef {object} Row
 * @property {string} name
 * @property {string} address
 * @property {string[]} meta
 * @property {Tone} tone
 * @property {Check[]} failing
 * @property {string} said
 * @property {number} [since]
 * @property {string} text that is searched
 */

/** @param {any[]} nodes @param {Check[]} checks @returns {Row[]} the worst first */
function together(nodes, checks) {
  /** @type {Map<string, Check[]>} */
  const failing = new Map();
  for (const check of checks) failing.set(check.Node, [...(failing.get(check.Node) ?? []), check]);
  const rows = nodes.map((node) => {
    const own = failing.get(node.Node) ?? [];
    const meta = Object.entries(node.Meta ?? {}).filter(([, value]) => value).map(([key, value]) => `${key}=${value}`);
    const dead = own.find((check) => check.CheckID === 'serfHealth');
    const said = dead ? 'does not answer' : own.length > 1 ? `${own.length} checks are not passing` : own.length ? `${own[0].ServiceName || own[0].Name}: ${toneOf(own[0]) === 'off' ? 'maintenance' : own[0].Status}` : 'passing';
    const times = (dead ? [dead] : own).map(changedAt).filter((at) => at !== undefined);
    return {
      name: node.Node, address: node.Address, meta, tone: nodeTone(own), failing: own, said,
      since: times.length ? Math.min(...times) : undefined, text: `${node.Node} ${node.Address} ${meta.join(' ')}`,
    };
  });
  return rows.sort((a, b) => byTone(a.tone, b.tone) || byName(a.name, b.name));
}
