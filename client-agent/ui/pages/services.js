/** Services of one datacenter or of all, the worst first. */

import { useParameter } from '../address.js';
import { useFailing } from '../data/failing.js';
import { useFederation } from '../data/federation.js';
import { inDc, useReads } from '../data/live.js';
import { useServices } from '../data/services.js';
import { Answers } from '../parts/answers.js';
import { Search, Table, useSearch } from '../parts/table.js';
import { Counts, Tags } from '../parts/values.js';
import { Link, Sign } from '../parts/words.js';
import { count, list } from '../model/federation.js';
import { sortKey } from '../model/filter.js';
import { byTone, outOfService, SERVICE_WORDS } from '../model/health.js';
import { standing } from '../model/services.js';
import { to } from '../route.js';
import { html, useMemo } from '../ui.js';

/** Filters by the worst check of a service, with the names that Consul's addresses have. @type {{[status: string]: Tone}} */
const STATUS = { critical: 'bad', warning: 'warn', maintenance: 'off', passing: 'good' };
/** @param {Service} service @returns {Tone} */
const worstCheck = ({ checks }) => (checks.bad ? 'bad' : checks.warn ? 'warn' : checks.off ? 'off' : 'good');

/** @param {{dc: string}} props */
export function Services({ dc }) {
  const { all } = useFederation();
  const any = dc === 'any' && all.length > 1;
  const single = dc === 'any' ? all[0].name : dc;
  const places = any ? all : [];
  // One datacenter is followed; of many, each is read again when the digest of its catalog changes.
  const of = useServices(any ? '' : single);
  const reads = useReads(
    places.map((one) => ({ path: `/v1/internal/ui/services?stale&${inDc(one.name)}`, version: `${one.catalog?.version} ${one.reachable}` })),
  );
  const answers = any ? reads : [of.answer];
  const names = any ? places.map((one) => one.name) : [single];
  const failing = useFailing(all.filter((one) => one.local || names.includes(one.name)));
  const services = useMemo(() => together(names, any ? reads.map((answer) => answer?.data ?? []) : [of.list], failing.checks), [of.list, failing.version, ...reads.map((answer) => answer?.id)]);
  const [status, setStatus] = useParameter('status');
  const chosen = useMemo(() => (STATUS[status] ? services.filter((service) => worstCheck(service) === STATUS[status]) : services), [services, status]);
  const found = useSearch(chosen, (service) => service.text);
  const having = (/** @type {Tone} */ tone) => services.filter((service) => worstCheck(service) === tone).length;
  // Those that answer are shown whatever the others do.
  const shown = any && answers.some((answer) => answer?.data) ? answers.filter((answer) => answer?.data) : answers;
  const silent = any && shown !== answers ? names.filter((_, i) => answers[i] && !answers[i]?.data) : [];
  const awaited = answers.filter((answer) => !answer).length;
  return html`
    <header class="head"><h1 tabindex="-1">Services <small>${dc === 'any' ? 'in all datacenters' : `in ${dc}`}</small></h1>
      <${Search} label="Name, tag or node" shown=${found.length} all=${services.length} units=${['service', 'services']} />
      <div class="choices" role="group" aria-label="Status">
        ${[['', 'All'], ...Object.keys(STATUS).map((key) => [key, key])].map(
          ([key, name]) => html`<button key=${key} type="button" aria-pressed=${status === key} onClick=${() => setStatus(key)}>${name}${key && ` ${having(STATUS[key])}`}</button>`,
        )}
      </div></header>
    ${silent.length > 0 && html`<p class="note warn">The services of ${list(silent)} could not be read.</p>`}
    ${awaited > 0 && shown !== answers && html`<p class="note waiting">Reading ${count(awaited, 'more datacenter')} …</p>`}
    <${Answers} of=${shown} whose=${any ? shown.map((answer) => names[answers.indexOf(answer)]) : []} what="services" empty=${!services.length}>
      <${Table} label="Services" columns=${[...COLUMNS, any ? PLACES : NODES]} rows=${found} id=${(/** @type {Service} */ service) => service.name} />
      ${!found.length && html`<p class="note">No service matches.</p>`}
    <//>`;
}

/** @type {Column<Service>[]} */
const COLUMNS = [
  { name: '', class: 'state', cell: (service) => html`<${Sign} tone=${service.tone} word=${SERVICE_WORDS[service.tone]} />` },
  { name: 'Name', class: 'main', sort: (service) => service.name, cell: (service) => html`<${Link} to=${to.service(service.places[0].dc, service.name)} title=${service.name}>${service.name}<//>` },
  { name: 'Instances', class: 'number', sort: (service) => -service.instances, cell: (service) => service.instances },
  { name: 'Checks', class: 'counted', sort: (service) => -service.checks.bad, cell: (service) => html`<${Counts} ...${service.checks} outage=${service.tone === 'bad'} />` },
  { name: 'Tags', class: 'wide', cell: (service) => html`<${Tags} all=${service.tags} />` },
];

/** @type {Column<Service>} */
const NODES = {
  name: 'Nodes',
  class: 'wide',
  cell: (service) => html`<span class="dim" title=${service.nodes.slice(0, 30).join(', ')}>${service.nodes.slice(0, service.nodes.length > 3 ? 2 : 3).join(', ')}${service.nodes.length > 3 ? ` and ${service.nodes.length - 2} more` : ''}</span>`,
};

/** @type {Column<Service>} */
const PLACES = {
  name: 'Datacenters',
  class: 'many',
  cell: ({ name, places }) => {
    // As many as there is room for, in letters; the edges of each take three, the number of the others four.
    let room = (innerWidth > 820 ? 38 : 18) - (places.length > 3 ? 4 : 0);
    const worst = [...places].sort((a, b) => byTone(a.tone, b.tone)).filter(({ dc }, i) => (room -= dc.length + 3) >= 0 || i === 0);
    return html`<span class="some">${worst.map(({ dc, tone }) => html`<${Link} key=${dc} to=${to.service(dc, name)} class=${`tag ${tone}`}>${dc}<//>`)}
      ${worst.length < places.length && html`<span class="dim">+${places.length - worst.length}</span>`}</span>`;
  },
};

/**
 * One row for each name, whatever datacenters have it.
 * @param {string[]} datacenters
 * @param {any[][]} lists their services
 * @param {Map<string, Check[]>} failing the failing checks of each datacenter
 * @returns {Service[]} the worst first
 */
export function together(datacenters, lists, failing) {
  /** @type {Map<string, Service>} */
  const all = new Map();
  lists.forEach((list, i) => {
    const out = outOfService(failing.get(datacenters[i]) ?? []);
    for (const one of list) {
      const { tone, off } = standing(one, out);
      // The API counts maintenance as a critical check.
      const bad = Math.max(0, one.ChecksCritical - off);
      const place = { dc: datacenters[i], tone };
      const tags = one.Tags ?? [];
      const nodes = one.Nodes ?? [];
      const known = all.get(one.Name);
      if (known) {
        known.tone = [known.tone, tone].sort(byTone)[0];
        known.tags = [...new Set([...known.tags, ...tags])];
        known.nodes = [...known.nodes, ...nodes];
        known.instances += one.InstanceCount;
        known.checks = {
          bad: known.checks.bad + bad,
          off: known.checks.off + off,
          warn: known.checks.warn + one.ChecksWarning,
          good: known.checks.good + one.ChecksPassing,
        };
        known.places.push(place);
        known.text += ` ${datacenters[i]} ${tags.join(' ')} ${nodes.join(' ')}`;
      } else {
        all.set(one.Name, {
          name: one.Name, key: sortKey(one.Name), tone, tags, nodes, instances: one.InstanceCount, places: [place],
          checks: { bad, off, warn: one.ChecksWarning, good: one.ChecksPassing },
          text: `${one.Name} ${datacenters[i]} ${tags.join(' ')} ${nodes.join(' ')}`,
        });
      }
    }
  });
  return [...all.values()].sort((a, b) => byTone(a.tone, b.tone) || (a.key < b.key ? -1 : 1));
}
