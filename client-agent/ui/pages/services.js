/** Services of one datacenter or of all, the worst first. */

import { useParameter } from '../address.js';
import { useFailing } from '../data/failing.js';
import { inDc, useReads } from '../data/live.js';
import { useServices } from '../data/services.js';
import { useDatacenter, useStates } from '../data/state.js';
import { Answers } from '../parts/answers.js';
import { Search, Table, useSearch } from '../parts/table.js';
import { Counts, Tags } from '../parts/values.js';
import { Link, Sign, Since } from '../parts/words.js';
import { count, list, versionOf } from '../model/federation.js';
import { sortKey } from '../model/filter.js';
import { byTone, outOfService } from '../model/health.js';
import { standing } from '../model/services.js';
import { isCurrent, ofService } from '../model/state.js';
import { to } from '../route.js';
import { html, useMemo } from '../ui.js';

/** Filters by the worst check of a service, with the names that Consul's addresses have. @type {{[status: string]: Tone}} */
const STATUS = { critical: 'bad', warning: 'warn', maintenance: 'off', passing: 'good' };
/** @param {Service} service @returns {Tone} */
const worstCheck = ({ checks }) => /** @type {Tone[]} */ (['bad', 'warn', 'off', 'good']).find((tone) => checks[/** @type {'bad'} */ (tone)]) ?? (checks.none ? 'none' : 'good');

/** @param {{dc: string}} props */
export function Services({ dc }) {
  const { all } = useStates();
  const any = dc === 'any' && all.length > 1;
  const single = dc === 'any' ? all[0].name : dc;
  const here = useDatacenter(single);
  const places = any ? all : [here];
  // One datacenter is followed; of many, each is read again when the digest of its catalog changes.
  const of = useServices(any ? '' : single);
  const reads = useReads((any ? all : []).map((one) => ({ path: `/v1/internal/ui/services?stale&${inDc(one.name)}`, version: versionOf(one) })));
  const answers = any ? reads : [of.answer];
  const names = places.map((one) => one.name);
  const failing = useFailing(all.filter((one) => one.local || names.includes(one.name)));
  const lists = places.map((place, i) => ({ place, answer: answers[i], services: any ? (reads[i]?.data ?? []) : of.list }));
  // The states change every second during an outage, and a list may have thousands of rows.
  const judged = JSON.stringify(places.map(({ state, findings }) => [state.isCurrent, findings.map((finding) => [finding.Severity, finding.Services])]));
  const services = useMemo(() => together(lists, failing.checks), [of.list, failing.version, judged, answers.map((answer) => answer?.id).join()]);
  const [filter] = useParameter('filter');
  const [status, setStatus] = useParameter('status');
  const chosen = useMemo(() => (STATUS[status] ? services.filter((service) => worstCheck(service) === STATUS[status]) : services), [services, status]);
  const found = useSearch(chosen, (service) => service.text, (service) => service.name);
  const having = (/** @type {Tone} */ tone) => services.filter((service) => worstCheck(service) === tone).length;
  // Those that answer are shown whatever the others do.
  const shown = any && answers.some((answer) => answer?.data) ? answers.filter((answer) => answer?.data) : answers;
  const silent = any && shown !== answers ? names.filter((_, i) => answers[i] && !answers[i]?.data) : [];
  const old = any ? lists.filter(({ place, answer }) => answer?.data && !isCurrent(place, answer)) : [];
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
    ${old.map(({ place, answer }) => html`<p key=${place.name} class="note warn">The data of ${place.name} is <${Since} at=${answer?.asOf ?? place.state.since} /> old, so the state of its services is unknown.</p>`)}
    ${awaited > 0 && shown !== answers && html`<p class="note waiting">Reading ${count(awaited, 'more datacenter')} …</p>`}
    <${Answers} of=${any ? shown.map((answer) => answer && { ...answer, asOf: undefined }) : shown} dc=${any ? undefined : single} what="services" empty=${!services.length}>
      <${Table} label="Services" columns=${[...COLUMNS, any ? PLACES : NODES]} rows=${found} id=${(/** @type {Service} */ service) => service.name} />
      ${!found.length && html`<p class="note">No service matches.</p>`}
    <//>
    ${filter && !any && all.length > 1 && html`<p class="note">Only ${single} was searched. <${Link} to=${to.services('any') + location.search}>Search all datacenters<//></p>`}`;
}

/** @type {Column<Service>[]} */
const COLUMNS = [
  { name: '', class: 'state', cell: (service) => html`<${Sign} tone=${service.tone} word=${service.word} />` },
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
 * @param {{place: Datacenter, answer?: Answer, services: Summary[]}[]} lists
 * @param {Map<string, Check[]>} failing the failing checks of each datacenter
 * @returns {Service[]} the worst first
 */
function together(lists, failing) {
  /** @type {Map<string, Service>} */
  const all = new Map();
  for (const { place, answer, services } of lists) {
    const out = outOfService(failing.get(place.name) ?? []);
    for (const one of services) {
      const { tone: ofInstances, off } = standing(one, out);
      const { tone, word } = ofService(place, one.Name, ofInstances, answer);
      const row = all.get(one.Name) ?? {
        name: one.Name, key: sortKey(one.Name), tone, word, tags: [], nodes: [], instances: 0, places: [], checks: { bad: 0, off: 0, warn: 0, good: 0, none: 0 }, text: one.Name,
      };
      all.set(one.Name, row);
      if (byTone(tone, row.tone) < 0) Object.assign(row, { tone, word });
      const [tags, nodes] = [one.Tags ?? [], one.Nodes ?? []];
      row.tags = [...new Set([...row.tags, ...tags])];
      row.nodes = [...row.nodes, ...nodes];
      row.instances += one.InstanceCount;
      row.places.push({ dc: place.name, tone });
      row.text += ` ${place.name} ${tags.join(' ')} ${nodes.join(' ')}`;
      if (!isCurrent(place, answer)) {
        row.checks.none += one.ChecksCritical + one.ChecksWarning + one.ChecksPassing;
        continue;
      }
      // The API counts maintenance as a critical check.
      row.checks.bad += Math.max(0, one.ChecksCritical - off);
      row.checks.off += off;
      row.checks.warn += one.ChecksWarning;
      row.checks.good += one.ChecksPassing;
    }
  }
  return [...all.values()].sort((a, b) => byTone(a.tone, b.tone) || (a.key < b.key ? -1 : 1));
}
