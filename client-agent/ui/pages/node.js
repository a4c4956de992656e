/** One node: its services, checks, sessions, and round trips to others. */

import { config } from '../config.js';
import { arrive } from '../address.js';
import { inDc, useReads } from '../data/live.js';
import { request } from '../data/request.js';
import { useCanWrite, useMayWrite } from '../data/rights.js';
import { useDatacenter } from '../data/state.js';
import { Answers } from '../parts/answers.js';
import { Confirm } from '../parts/dialog.js';
import { Checks } from '../parts/checks.js';
import { Maintenance } from '../parts/maintenance.js';
import { Copy, endpoint, Tags } from '../parts/values.js';
import { Link, Sign, useFirst } from '../parts/words.js';
import { roundTrip } from '../model/coordinates.js';
import { count } from '../model/federation.js';
import { byName } from '../model/order.js';
import { byTone, instanceTone, NODE_MAINTENANCE } from '../model/health.js';
import { nodeTone, remover } from '../model/nodes.js';
import { isCurrent } from '../model/state.js';
import { trip } from '../model/time.js';
import { to } from '../route.js';
import { html, useState } from '../ui.js';

/** Round trips that are listed, the nearest first. */
const NEAREST = 8;

/** @param {{dc: string, name: string}} props */
export function Node({ dc, name }) {
  const query = `?stale&${inDc(dc)}`;
  const one = encodeURIComponent(name);
  const [answer, sessions, coordinates] = useReads([
    { path: `/v1/internal/ui/node/${one}${query}` },
    { path: `/v1/session/node/${one}${query}` },
    { path: `/v1/coordinate/nodes${query}`, version: '' },
  ]);
  const node = answer?.data;
  const writes = useMayWrite(dc, 'node', name);
  const removes = useCanWrite(dc, 'node', name);
  const place = useDatacenter(dc);
  const [removing, remove] = useState(false);
  const [maintaining, maintain] = useState(false);
  if (!node) {
    const gone = answer?.status === 404;
    return html`<h1 tabindex="-1">${name}</h1>${gone ? html`<p class="note">There is no node ${name} in ${dc}${config.acls && ', or the token lacks permission to read it'}.</p>` : html`<${Answers} of=${[answer]} what="this node" />`}`;
  }
  /** @type {Check[]} */
  const checks = node.Checks ?? [];
  const bears = (/** @type {any} */ service) => checks.filter((check) => !check.ServiceID || check.ServiceID === service.ID);
  const services = (node.Services ?? [])
    .map((/** @type {any} */ service) => ({ ...service, tone: instanceTone(bears(service)) }))
    .sort((/** @type {any} */ a, /** @type {any} */ b) => byTone(a.tone, b.tone) || byName(a.ID, b.ID));
  const here = dc === config.datacenter && name === config.node;
  const off = checks.some((check) => check.CheckID === NODE_MAINTENANCE);
  const meta = Object.entries({ ID: node.ID, ...node.TaggedAddresses, ...node.Meta }).filter(([, value]) => value);
  return html`
    <header class="head"><h1 tabindex="-1"><${Sign} tone=${isCurrent(place, answer) ? nodeTone(checks) : 'none'} /> ${name}</h1>
      <p><${Copy} text=${node.Address} /></p>
      ${writes && here && html`<button type="button" onClick=${() => maintain(true)}>${off ? 'End maintenance' : 'Maintenance'}</button>`}
      ${removes && remover({ Node: name, Address: '' }, checks, '') === 'catalog' && html`<button type="button" class="danger" onClick=${() => remove(true)}>Deregister</button>`}
    </header>
    <${Answers} of=${[answer]} dc=${dc} what="this node">
      <div class="halves ${nodeTone(checks) === 'bad' ? '' : 'degraded'}">
        <section><h2>Services</h2>
          <${Services} dc=${dc} address=${node.Address} all=${services} />
          ${!services.length && html`<p class="note">No service is registered.</p>`}
        </section>
        <section><h2>Checks</h2><${Checks} all=${checks} mixed dc=${dc} may=${(/** @type {any} */ check) => writes && !check.ServiceID} skew=${answer?.skew} />${!checks.length && html`<p class="note">No check is registered.</p>`}</section>
        <section><h2>Sessions</h2><${Answers} of=${[sessions]} what="sessions" empty=${!sessions?.data?.length} none="The node has no sessions.">
          <ul class="plain">${sessions?.data?.map((/** @type {any} */ session) => html`<li key=${session.ID}><b>${session.Name || 'unnamed'}</b> <code>${session.ID}</code> ${session.TTL && `TTL ${session.TTL}, `}${session.Behavior}s its locked entries when it ends</li>`)}</ul>
        <//></section>
        <section><h2>Round trips</h2><${Answers} of=${[coordinates]} what="network coordinates"><${RoundTrips} dc=${dc} name=${name} all=${coordinates?.data ?? []} /><//></section>
        <section><h2>Metadata</h2><dl class="pairs">${meta.map(([key, value]) => html`<dt key=${key}>${key}</dt><dd><code>${value}</code></dd>`)}</dl>${!meta.length && html`<p class="note">The node has no metadata.</p>`}</section>
      </div>
    <//>
    ${maintaining && html`<${Maintenance} name=${name} what=${`the node with its ${count(services.length, 'service')}`} path="/v1/agent/maintenance" isOn=${off} close=${() => maintain(false)} />`}
    ${removing &&
    html`<${Confirm} title=${`Deregister ${name}`} button="Deregister" type=${services.length ? name : undefined} close=${() => remove(false)}
      text=${`No agent is running on the node. It will be removed from the catalog of ${dc}, with ${count(services.length, 'service')}.`}
      act=${async () => {
        await request('PUT', `/v1/catalog/deregister?${inDc(dc)}`, { Node: name });
        arrive(to.nodes(dc), `${name} was deregistered.`);
      }} />`}`;
}

/** @param {{dc: string, address: string, all: any[]}} props `address`: of the node */
function Services({ dc, address, all }) {
  const [shown, more] = useFirst(all, 12);
  return html`<ul class="causes">${shown.map(
    (service) => html`<li key=${service.ID}><${Sign} tone=${service.tone} /><div><p><${Link} to=${to.service(dc, service.Service)} class="name">${service.ID}<//>
      ${!service.ID.includes(service.Service) && ` of ${service.Service}`}
      ${service.Port > 0 && html` <code>${endpoint(service.Address || address, service.Port)}</code>`} <${Tags} all=${service.Tags} /></p></div></li>`,
  )}</ul>${more}`;
}

/** @param {{dc: string, name: string, all: any[]}} props */
function RoundTrips({ dc, name, all }) {
  const own = all.find((one) => one.Node === name);
  if (!own) return html`<p class="note">Round trips are estimated a few minutes after the node’s agent starts.</p>`;
  const others = all
    .filter((one) => one.Node !== name && one.Segment === own.Segment)
    .map((one) => ({ name: one.Node, us: roundTrip(own.Coord, one.Coord) }))
    .sort((a, b) => a.us - b.us);
  if (!others.length) return html`<p class="note">There is no other node with network coordinates.</p>`;
  return html`<ul class="plain">${others.slice(0, NEAREST).map((one) => html`<li key=${one.name}><${Link} to=${to.node(dc, one.name)}>${one.name}<//> ${trip(one.us)}</li>`)}</ul>
    ${others.length > NEAREST && html`<p class="dim">${others.length - NEAREST} more; the farthest is ${others.at(-1)?.name} with ${trip(others.at(-1)?.us ?? 0)}.</p>`}`;
}
