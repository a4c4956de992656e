/** Nodes of one datacenter. */

import { config } from '../config.js';
import { inDc, useReads } from '../data/live.js';
import { useDatacenter } from '../data/state.js';
import { Answers } from '../parts/answers.js';
import { Search, Table, useSearch } from '../parts/table.js';
import { Tags } from '../parts/values.js';
import { Link, Sign, Since } from '../parts/words.js';
import { byName } from '../model/order.js';
import { byTone, changedAt, toneOf } from '../model/health.js';
import { nodeTone, releases } from '../model/nodes.js';
import { isCurrent } from '../model/state.js';
import { to } from '../route.js';
import { html, useMemo } from '../ui.js';

/** @param {{dc: string}} props */
export function Nodes({ dc }) {
  const query = `stale&${inDc(dc)}`;
  // The nodes and what fails: all checks of all nodes would be a hundred times as much.
  const answers = useReads([{ path: `/v1/catalog/nodes?${query}` }, { path: `/v1/health/state/critical?${query}` }, { path: `/v1/health/state/warning?${query}` }]);
  const [nodes, critical, warning] = answers;
  // Releases are known from gossip, which ends at the border of the datacenter.
  const isLocal = dc === config.datacenter;
  const [members] = useReads(isLocal ? [{ path: '/v1/agent/members', every: 10_000 }] : []);
  const rows = useMemo(
    () => together(nodes?.data ?? [], [...(critical?.data ?? []), ...(warning?.data ?? [])], releases(members?.data ?? [])),
    [...answers, members].map((answer) => answer?.id),
  );
  const found = useSearch(rows, (row) => row.text, (row) => row.name);
  const place = useDatacenter(dc);
  const isKnown = answers.every((answer) => isCurrent(place, answer));
  /** @type {Column<NodeRow>[]} */
  const columns = [
    { name: '', class: 'state', cell: (row) => html`<${Sign} tone=${row.tone} />` },
    { name: 'Name', class: 'main', sort: (row) => row.name, cell: (row) => html`<${Link} to=${to.node(dc, row.name)} title=${row.name}>${row.name}<//>` },
    { name: 'Address', class: 'wide', sort: (row) => row.address, cell: (row) => html`<code>${row.address}</code>` },
    {
      name: 'Health', sort: (row) => -row.failing.length,
      cell: (row) => !isKnown ? html`<span class="dim">unknown, was: ${row.said}</span>` : html`<span class=${row.tone} title=${row.said}>${row.said}</span> ${row.since !== undefined && html`<span class="dim wide">for <${Since} at=${row.since} skew=${nodes?.skew} /></span>`}`,
    },
    ...(isLocal ? [{ name: 'Release', class: 'wide release', sort: (/** @type {NodeRow} */ row) => row.release, cell: (/** @type {NodeRow} */ row) => row.release || html`<span class="dim">unknown</span>` }] : []),
    { name: 'Meta', class: 'wide', cell: (row) => html`<${Tags} all=${row.meta} />` },
  ];
  return html`
    <header class="head"><h1 tabindex="-1">Nodes <small>in ${dc}</small></h1><${Search} label="Name, address or metadata" shown=${found.length} all=${rows.length} units=${['node', 'nodes']} /></header>
    <${Answers} of=${answers} dc=${dc} what="nodes" empty=${!rows.length}>
      <${Table} label="Nodes" columns=${columns} rows=${found} id=${(/** @type {NodeRow} */ row) => row.name} />
      ${!found.length && html`<p class="note">No node matches.</p>`}
      ${!isLocal && html`<p class="note">To see the release of each node, open this page on an agent of ${dc}.</p>`}
    <//>`;
}

/** @param {any[]} nodes @param {Check[]} checks @param {Map<string, string>} releaseOf @returns {NodeRow[]} the worst first */
function together(nodes, checks, releaseOf) {
  /** @type {Map<string, Check[]>} */
  const failing = new Map();
  for (const check of checks) failing.set(check.Node, [...(failing.get(check.Node) ?? []), check]);
  const rows = nodes.map((node) => {
    const own = failing.get(node.Node) ?? [];
    // `consul-version` would be mistaken for the release. The node's own page shows it.
    const meta = Object.entries(node.Meta ?? {}).filter(([key, value]) => value && key !== 'consul-version').map(([key, value]) => `${key}=${value}`);
    const dead = own.find((check) => check.CheckID === 'serfHealth');
    const said = dead ? 'does not answer' : own.length > 1 ? `${own.length} checks are not passing` : own.length ? `${own[0].ServiceName || own[0].Name}: ${toneOf(own[0]) === 'off' ? 'maintenance' : own[0].Status}` : 'passing';
    const times = (dead ? [dead] : own).map(changedAt).filter((at) => at !== undefined);
    const release = releaseOf.get(node.Node) ?? '';
    return {
      name: node.Node, address: node.Address, release, meta, tone: nodeTone(own), failing: own, said,
      since: times.length ? Math.min(...times) : undefined, text: `${node.Node} ${node.Address} ${release} ${meta.join(' ')}`,
    };
  });
  return rows.sort((a, b) => byTone(a.tone, b.tone) || byName(a.name, b.name));
}
