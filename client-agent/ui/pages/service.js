/** One service: its instances in all datacenters side by side. */

import { config } from '../config.js';
import { useGuest } from '../data/identity.js';
import { inDc, useRead, useReads } from '../data/live.js';
import { request } from '../data/request.js';
import { useCanWrite, useMayWrite } from '../data/rights.js';
import { useStates } from '../data/state.js';
import { Answers } from '../parts/answers.js';
import { Confirm, Elsewhere, quoted } from '../parts/dialog.js';
import { Checks } from '../parts/checks.js';
import { Maintenance } from '../parts/maintenance.js';
import { Resolution } from '../parts/resolution.js';
import { Copy, endpoint, Tags } from '../parts/values.js';
import { Link, Sign, Since, useFirst, withCode } from '../parts/words.js';
import { capital, count, list, unlinked, versionOf } from '../model/federation.js';
import { byName } from '../model/order.js';
import { byTone, changedAt, instanceTone, serviceTone, toneOf } from '../model/health.js';
import { remover } from '../model/nodes.js';
import { failoverFaults, isCurrent, obstacle, ofService } from '../model/state.js';
import { span } from '../model/time.js';
import { title } from '../model/verdict.js';
import { to } from '../route.js';
import { html, useState } from '../ui.js';

/** @param {{dc: string, name: string}} props */
export function Service({ dc, name }) {
  const { all } = useStates();
  const path = `/v1/health/service/${encodeURIComponent(name)}`;
  const first = dc === 'any' ? config.datacenter : dc;
  const places = [all.find((one) => one.name === first) ?? unlinked(first), ...all.filter((one) => one.name !== first)];
  // These first: reads take turns, and there may be fifty of other datacenters.
  const now = useRead(`${path}?passing&stale`);
  const [explains, explain] = useState(false);
  const resolvers = useRead('/v1/config/service-resolver?stale', { every: 10_000 });
  const readers = useRead(`/v1/internal/readers/${encodeURIComponent(name)}?${inDc(first)}`, { every: 5000 });
  const answers = useReads(
    places.map((one) => ({
      path: `${path}?stale&subset=*&${inDc(one.name)}`,
      // The summary of a catalog takes a while to arrive, and misses a change that leaves the numbers as they are.
      ...(one.name === first ? {} : { version: versionOf(one), every: all.length <= POLLED ? 3000 : undefined }),
    })),
  );
  const entry = (/** @type {string} */ wanted) => resolvers?.data?.find((/** @type {any} */ one) => one.Name.toLowerCase() === wanted);
  const resolver = entry(name.toLowerCase()) ?? entry('*');
  const judged = places.map((place, i) => ({ place, answer: answers[i], ...ofService(place, name, toneIn(answers[i]), answers[i]) }));
  const [own, ...others] = judged;
  // An old answer without instances does not show that there are none.
  const silent = others.filter(({ place, answer }) => answer && !answer.data?.length && !(answer.data && isCurrent(place, answer)));
  const awaited = others.filter(({ answer }) => !answer).length;
  const without = others.filter((one) => one.answer && !one.answer.data?.length && !silent.includes(one)).map(({ place }) => place.name);
  // A few that do not answer each say why.
  const having = others.filter((one) => one.answer?.data?.length || (silent.length <= FEW && silent.includes(one)));
  const [shown, more] = useFirst([own, ...having.sort((a, b) => byTone(a.tone, b.tone))], 12);
  const [reading, moreReading] = useFirst(readers?.data ?? [], 8);
  const dashboard = config.dashboard
    .replaceAll('{{Service.Name}}', encodeURIComponent(name))
    .replaceAll('{{Datacenter}}', encodeURIComponent(first));
  // The outage of a datacenter in which the service was never seen has a panel, but does not colour the heading.
  const counted = judged.filter(({ place, answer }) => answer?.data?.length || (place.name === first && !isCurrent(place, answer)));
  const { tone, word } = counted.sort((a, b) => byTone(a.tone, b.tone))[0] ?? { tone: 'none', word: 'unknown' };
  const faults = all.flatMap((place) => failoverFaults(place, name));
  return html`
    <header class="head"><h1 tabindex="-1"><${Sign} tone=${tone} word=${word} /> ${name}</h1>
      ${dashboard && html`<a href=${dashboard} target="_blank" rel="noreferrer">Dashboard</a>`}</header>
    <dl class="pairs">
      <dt>Answered by</dt>
      <dd><${AnsweredBy} all=${all} name=${name} answer=${now} /></dd>
      ${resolver?.Redirect && html`<dt>Redirected to</dt><dd>${targetName(resolver.Redirect)}</dd>`}
      ${resolver?.Failover && (resolver.Redirect?.Service ?? name) === name && html`<dt>Fails over to</dt><dd>${failover(resolver)}${resolver.Name === '*' && html` <span class="dim">by the entry <code>*</code></span>`}</dd>`}
      ${readers?.data && html`<dt>Read by</dt><dd>${reading.length ? html`${reading.map(reader)} ${moreReading}` : 'no other datacenter'}</dd>`}
      <dt>DNS names</dt>
      <dd><${Copy} text=${`${name}.service.${config.domain}`} /> <${Copy} text=${`${name}.service.${first}.${config.domain}`} /></dd>
      <dt>HTTP</dt>
      <dd><${Copy} text=${`curl ${quoted(`${location.origin}${path}?passing&${inDc(first)}`)}`} /></dd>
    </dl>
    ${faults.map((finding, i) => html`<p key=${i} class="note warn">${title(finding)}${finding.Detail && `: ${finding.Detail}`}. ${withCode(capital(finding.Advice))}.</p>`)}
    <details class="resolution" onToggle=${(/** @type {any} */ event) => explain(event.currentTarget.open)}>
      <summary>How the name resolves</summary>
      ${explains && html`<${Resolution} name=${name} dc=${first === config.datacenter ? undefined : first} />`}
    </details>
    ${silent.length > FEW && html`<p class="note warn">The instances in ${list(silent.map(({ place }) => place.name))} could not be read.</p>`}
    <div class="places">${shown.map(({ place, answer }) => html`<${Place} key=${place.name} place=${place} name=${name} answer=${answer} />`)}</div>
    ${more}
    ${awaited > 0 && html`<p class="note waiting">Reading ${count(awaited, 'more datacenter')} …</p>`}
    ${without.length > 0 && html`<p class="dim">No instances in ${without.length > 8 ? `${without.length} other datacenters` : without.join(', ')}.</p>`}`;
}

/** Up to so many datacenters, the instances of each are read every few seconds. */
const POLLED = 8;
/** Up to so many datacenters that do not answer have a panel each. */
const FEW = 3;

/** The datacenter to which this agent sends the name now. @param {{all: Datacenter[], name: string, answer?: Answer}} props */
function AnsweredBy({ all, name, answer }) {
  const guest = useGuest();
  if (!answer) return '…';
  if (answer.status === 403) return 'hidden by your permissions';
  if (answer.error) return `not known: ${answer.error}`;
  const from = answer.from ?? config.datacenter;
  const isOld = !isCurrent(all.find((dc) => dc.name === from), answer);
  if (!answer.data.length) {
    if (answer.filtered || guest) return 'hidden by your permissions';
    return isOld ? 'not known' : 'no datacenter: no instance is healthy';
  }
  const link = html`<${Link} to=${to.datacenter(from)}>${from}<//>`;
  const reason = obstacle(all, name, from);
  if (reason) return html`<span class="warn">no datacenter. Lookups lead to ${link}, which does not serve them: ${reason}</span>`;
  return isOld ? html`${link}, from old data` : html`${link}, ${answer.data.length} passing`;
}

/** The state of the service in a datacenter. @param {Answer | undefined} answer */
const toneIn = (answer) => (answer?.data ? serviceTone(answer.data.map((/** @type {any} */ instance) => instanceTone(instance.Checks))) : 'none');

/** A datacenter that reads the service. @param {{Datacenter: string, Follows: boolean, AgoMs: number}} reader @param {number} i */
const reader = ({ Datacenter: dc, Follows: follows, AgoMs: ago }, i) =>
  html`${i > 0 && ', '}<${Link} key=${dc} to=${to.datacenter(dc)}>${dc}<//>${!follows && html` <span class="dim">${span(ago)} ago</span>`}`;

/** A service, subset and datacenter that a `service-resolver` names. @param {any} to */
const targetName = (to) => [to.ServiceSubset && `subset ${to.ServiceSubset}`, to.Service, to.Datacenter ?? to.Peer].filter(Boolean).join(' in ');

/** The targets of a `service-resolver`'s failover. @param {any} resolver */
function failover(resolver) {
  const targets = (/** @type {any} */ rule) => {
    const listed = [...(rule.Datacenters ?? []).map((/** @type {string} */ Datacenter) => ({ Datacenter })), ...(rule.Targets ?? [])];
    return (listed.length ? listed : [{}]).map((to) => targetName(to.Service ? to : { ...rule, ...to })).filter(Boolean).join(', then ');
  };
  const all = Object.values(resolver.Failover).map(targets).filter(Boolean);
  return all.length ? all.join('; ') : 'the nearest datacenter with a healthy instance';
}

/** @param {{place: Datacenter, name: string, answer?: Answer}} props */
function Place({ place, name, answer }) {
  const instances = [...(answer?.data ?? [])]
    .map((instance) => ({ ...instance, tone: instanceTone(instance.Checks) }))
    .sort((a, b) => byTone(a.tone, b.tone) || byName(a.Service.ID, b.Service.ID) || byName(a.Node.Node, b.Node.Node));
  const [shown, more] = useFirst(instances, 12);
  return html`<section class="panel">
    <h2><${Link} to=${to.datacenter(place.name)}>${place.name}<//> <small class=${place.link.tone}>${place.link.text}</small></h2>
    <${Answers} of=${[answer]} dc=${place.name} what=${`instances in ${place.name}`} empty=${!instances.length} none=${`${name} has no instance here.`}>
      <ul class="instances ${toneIn(answer) === 'bad' ? '' : 'degraded'}">${shown.slice(0, SHOWN).map((one) => html`<${Instance} key=${`${one.Node.Node} ${one.Service.ID}`} of=${one} dc=${place.name} skew=${answer?.skew} />`)}</ul>
      ${more}
      ${shown.length > SHOWN && html`<p class="note">${instances.length - SHOWN} more instances are not listed. None is in a worse state.</p>`}
    <//>
  </section>`;
}

/** Instances that are drawn in a datacenter, the worst first. */
const SHOWN = 200;

/** @param {{of: any, dc: string, skew?: number}} props */
function Instance({ of: { Node: node, Service: service, Checks: checks, tone }, dc, skew }) {
  const failing = checks.filter((/** @type {any} */ check) => toneOf(check) === tone);
  const times = failing.map(changedAt).filter((/** @type {any} */ at) => at !== undefined);
  // It passes since its last check recovered, and fails since its first one failed.
  const since = tone === 'good' ? Math.max(...times) : Math.min(...times);
  const [doing, set] = useState(/** @type {'' | 'remove' | 'maintain'} */ (''));
  const writes = useMayWrite(dc, 'service', service.Service);
  const by = remover(node, checks, dc === config.datacenter ? config.node : '');
  const removes = useCanWrite(dc, 'service', service.Service) || by !== 'catalog';
  const close = () => set('');
  const off = checks.find((/** @type {any} */ check) => check.CheckID === `_service_maintenance:${service.ID}`);
  return html`<li>
    <details open=${tone !== 'good' && checks.length < 8}>
      <summary><${Sign} tone=${tone} /> <span class="name">${service.ID}</span>
        <span class=${service.ID === service.Service ? '' : 'roomy'}>${node.Node}</span>
        <code>${endpoint(service.Address || node.Address, service.Port)}</code>
        <span class="dim">${times.length > 0 && html`for <${Since} at=${since} skew=${skew} />`}</span></summary>
      <p><${Link} to=${to.node(dc, node.Node)}>${node.Node}<//> <${Tags} all=${service.Tags} /></p>
      <${Checks} all=${checks} dc=${dc} may=${(/** @type {any} */ check) => writes && check.ServiceID} skew=${skew} />
      ${service.Meta && html`<dl class="pairs">${Object.entries(service.Meta).map(([key, value]) => html`<dt key=${key}>${key}</dt><dd>${value}</dd>`)}</dl>`}
      ${writes && html`<p class="acts"><button type="button" onClick=${() => set('maintain')}>${off ? 'End maintenance' : 'Maintenance'}</button> ${removes && html`<button type="button" class="danger" onClick=${() => set('remove')}>Deregister</button>`}</p>`}
    </details>
    ${doing && html`<${doing === 'remove' ? Remove : Maintain} node=${node} service=${service} by=${by} dc=${dc} off=${off} close=${close} />`}
  </li>`;
}

/** An agent registers what it knows of again and again, so only it can change that. @param {any} node */
const owner = (node) => ({ why: `The agent on ${node.Node} keeps this instance registered, so only that agent can make this change.`, on: node.Node });

/** @param {any} props */
function Remove({ node, service, by, dc, close }) {
  const title = `Deregister ${service.ID}`;
  if (by === 'elsewhere') {
    return html`<${Elsewhere} title=${title} ...${owner(node)} close=${close} command=${`causeway services deregister -id ${quoted(service.ID)}`} />`;
  }
  const act = () =>
    by === 'agent'
      ? request('PUT', `/v1/agent/service/deregister/${encodeURIComponent(service.ID)}`)
      : request('PUT', `/v1/catalog/deregister?${inDc(dc)}`, { Node: node.Node, ServiceID: service.ID });
  const text = by === 'agent' ? `This agent, ${node.Node}, will deregister the instance.` : `No agent is running on ${node.Node}, so the instance will be removed from the catalog of ${dc}.`;
  return html`<${Confirm} title=${title} text=${text} button="Deregister" act=${act} close=${close} />`;
}

/** @param {any} props */
function Maintain({ node, service, by, off, close }) {
  if (by === 'agent') {
    return html`<${Maintenance} name=${service.ID} what="the instance" path=${`/v1/agent/service/maintenance/${encodeURIComponent(service.ID)}`} isOn=${Boolean(off)} close=${close} />`;
  }
  const command = `causeway maint -service ${quoted(service.ID)} ${off ? '-disable' : '-enable'}`;
  return html`<${Elsewhere} title=${`${off ? 'End maintenance' : 'Maintenance'} of ${service.ID}`} ...${owner(node)} close=${close} command=${command} />`;
}
