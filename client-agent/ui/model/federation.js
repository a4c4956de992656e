/** Datacenters and the links to them, from what the API says of both. Pure. */

import { byName } from './filter.js';
import { span, trip } from './time.js';

/** @typedef {import('./health.js').Tone} Tone */

/**
 * @typedef {object} Datacenter
 * @property {string} name
 * @property {boolean} local whether it is the one that was asked
 * @property {boolean} [other] whether that is another than our own
 * @property {boolean} reachable
 * @property {boolean} [hidden] whether the token may not see how it is, or no gateway tells
 * @property {boolean} left it left the federation
 * @property {number} since milliseconds in this state
 * @property {'quic' | 'tcp' | 'proxy' | 'relay' | ''} path transport of the way to it
 * @property {string} via datacenter that relays
 * @property {string} why this way
 * @property {number} rtt microseconds; 0: not known
 * @property {number} [worseFor] milliseconds since it fell back to a worse way
 * @property {string} fallback reason of that
 * @property {number} loss share of packets that were lost in the last minute
 * @property {string[]} neighbours datacenters that it has links to, or had when it was reached last
 * @property {{services: number, instances: number, passing: number, warning: number, critical: number, version: string}} [catalog]
 * @property {string} error
 * @property {any} raw as the API has it
 */

/** A way that it has been on for so long is the usual one. */
const USUAL = 3_600_000;

/** Packets of a link as they were counted. @typedef {{at: number, sent: number, lost: number}[]} Samples */

/**
 * What is remembered between answers.
 * @typedef {{neighbours: Map<string, string[]>, packets: Map<string, Samples>}} Memory
 */

/** @returns {Memory} */
export const memory = () => ({ neighbours: new Map(), packets: new Map() });

/**
 * @param {any[]} sites of `/v1/internal/federation`
 * @param {Memory} memory
 * @param {number} now
 * @returns {Datacenter[]} our own first
 */
export function datacenters(sites, memory, now) {
  return sites
    .map((site) => one(site, memory, now))
    .sort((a, b) => Number(b.local) - Number(a.local) || byName(a.name, b.name));
}

/** @param {any} site @param {Memory} memory @param {number} now @returns {Datacenter} */
function one(site, memory, now) {
  const name = site.Datacenter;
  const reachable = site.State === 'linked';
  // A datacenter that is cut off loses its links, and keeps its place on the map.
  const before = memory.neighbours.get(name) ?? [];
  const neighbours = reachable || !before.length ? (site.Neighbours ?? []) : before;
  memory.neighbours.set(name, neighbours);
  const chosen = (site.Links ?? []).find((/** @type {any} */ link) => link.Chosen);
  const way = (site.Candidates ?? []).find((/** @type {any} */ way) => way.Chosen);
  const catalog = site.Catalogue;
  const worse = chosen && chosen.Transport !== 'quic' && chosen.FallbackMs < USUAL;
  return {
    name,
    local: site.Local,
    reachable,
    left: site.State === 'left',
    since: site.SinceMs,
    path: reachable && !site.Local ? pathOf(site.Path) : '',
    // A relay that is dialled when it is asked for is not chosen yet.
    via: way?.Via ?? /^relay via ([^,]+)/.exec(site.Path)?.[1] ?? '',
    why: way?.Reason ?? '',
    rtt: reachable ? site.RttUs : 0,
    worseFor: worse ? chosen.FallbackMs : undefined,
    fallback: worse ? chosen.FallbackReason : '',
    loss: chosen ? loss(`${name} ${chosen.Gateway} ${chosen.ID}`, chosen, memory, now) : 0,
    neighbours,
    catalog: catalog && {
      services: catalog.Services,
      instances: catalog.Instances,
      passing: catalog.Passing,
      warning: catalog.Warning,
      critical: catalog.Critical,
      version: `${catalog.Index} ${catalog.Digest}`,
    },
    error: site.LastError,
    raw: site,
  };
}

/** `relay` is told with the neighbour that relays. @param {string} path @returns {Datacenter['path']} */
export const pathOf = (path) => /** @type {Datacenter['path']} */ (path.split(/[ ,]/)[0]);

/** Whether times are told that go on. @param {Datacenter[]} all */
export const hasAges = (all) => all.some((dc) => !dc.reachable || dc.worseFor !== undefined);

/** The same a while later. @param {Datacenter[]} all @param {number} ms @returns {Datacenter[]} */
export function aged(all, ms) {
  return all.map((dc) => ({ ...dc, since: dc.since + ms, worseFor: dc.worseFor === undefined ? undefined : dc.worseFor + ms }));
}

/** Share of packets lost in the last minute, where enough were sent to tell. @param {string} id @param {any} link @param {Memory} memory @param {number} now */
function loss(id, link, memory, now) {
  if (link.SentPackets === undefined) return 0;
  const samples = (memory.packets.get(id) ?? []).filter(({ at }) => now - at < 60_000);
  samples.push({ at: now, sent: link.SentPackets, lost: link.LostPackets });
  memory.packets.set(id, samples);
  const sent = link.SentPackets - samples[0].sent;
  return sent < 100 ? 0 : (link.LostPackets - samples[0].lost) / sent;
}

/** Statuses of checks that fail. */
export const FAILING = /** @type {const} */ (['critical', 'warning']);

/**
 * Which of them a datacenter may have. One that shares no summary of its catalog has to be asked.
 * @param {Datacenter} dc
 */
export const failingIn = ({ catalog, reachable }) => FAILING.filter((status) => (catalog ? catalog[status] > 0 : reachable));

/** Whether the token sees all that was asked for. @param {({status: number, filtered?: boolean} | undefined)[]} answers */
export const seesAll = (answers) => !answers.some((answer) => answer?.filtered || answer?.status === 403);

/**
 * Whether the page itself may admit and remove datacenters. Only a gateway can. With access control it takes the command line, which also
 * creates and deletes the ACL tokens of the datacenter.
 * @param {string | undefined} gateway that answers for the links @param {{node: string, acls: boolean}} agent of this page
 */
export const admitsHere = (gateway, { node, acls }) => gateway === node && !acls;

/** How its link is, apart from its services. @param {Datacenter} dc @returns {Tone} */
export function linkTone(dc) {
  if (dc.local) return 'good';
  if (dc.left) return 'none';
  if (!dc.reachable) return 'bad';
  return dc.worseFor !== undefined || dc.loss >= 0.01 ? 'warn' : 'good';
}

/** The worst of its link and its services. @param {Datacenter} dc @returns {Tone} */
export function tone(dc) {
  if (dc.hidden) return 'none';
  const link = linkTone(dc);
  if (link === 'bad' || link === 'none') return link;
  if (dc.catalog?.critical) return 'bad';
  return dc.catalog?.warning ? 'warn' : link;
}

/** How it is linked, in a few words. @param {Datacenter} dc */
export function linkLine(dc) {
  if (dc.local) return dc.other ? 'seen from here' : 'this datacenter';
  if (dc.left) return `left ${span(dc.since)} ago`;
  if (!dc.reachable) return `unreachable for ${span(dc.since)}`;
  const words = [dc.path === 'relay' ? `relay via ${dc.via}` : dc.path];
  if (dc.rtt) words.push(trip(dc.rtt));
  if (dc.loss >= 0.01) words.push(`${Math.round(dc.loss * 100)} % loss`);
  if (dc.worseFor !== undefined) words.push(`for ${span(dc.worseFor)}`);
  return words.join(' ');
}

/** Names as a sentence has them; of many, the first ones. @param {string[]} names */
export function list(names) {
  if (names.length > 4) return `${names.slice(0, 3).join(', ')} and ${names.length - 3} more`;
  return names.length > 1 ? `${names.slice(0, -1).join(', ')} and ${names.at(-1)}` : names[0];
}

/** @param {number} n @param {string} thing */
export const count = (n, thing) => `${n} ${thing}${n === 1 ? '' : 's'}`;

/** @typedef {Pick<import('../data/hub.js').Answer, 'status' | 'error' | 'data'>} Report */

/** Milliseconds for which the copy of the ACLs may lag before that counts as a failure. */
const MAX_ACL_LAG = 10_000;

/** Whether a read failed for another reason than a missing permission. @param {Report} [answer] */
export const hasFailed = (answer) => Boolean(answer?.error) && (answer?.status === 0 || (answer?.status ?? 0) >= 500);

/**
 * Failures of the sources that health is read from. Without them, missing or remembered answers would look like good ones.
 * @param {Report | undefined} links the answer of a gateway of this datacenter
 * @param {[string, Report | undefined][]} servers each datacenter with the answer of its servers
 * @param {Report} [replication] the answer of `/v1/acl/replication`
 * @returns {string[]} parts of a sentence
 */
export function outages(links, servers, replication) {
  const parts = [];
  const failed = servers.filter(([, answer]) => hasFailed(answer));
  if (failed.length) parts.push(`the servers of ${list(failed.map(([name]) => name))} do not answer or have no leader`);
  // "No path" is the answer in a datacenter that has no gateway.
  if (hasFailed(links) && !links?.error?.includes('No path')) parts.push('no gateway answers, so the links are not known');
  const copy = replication?.data;
  if (copy?.LastErrorMessage && !(copy.Running && copy.LagMilliseconds < MAX_ACL_LAG)) parts.push(`ACLs are not replicated from ${copy.SourceDatacenter}`);
  return parts;
}

/**
 * All of it in one sentence: the worst first.
 * @param {Datacenter[]} all
 * @param {import('./health.js').Cause[]} causes
 * @param {string[]} leaderless datacenters whose servers have no leader
 * @param {boolean} [whole] whether the token sees all of it
 * @param {string[]} [silent] datacenters that do not say what fails
 * @param {string[]} [failures] from `outages`
 * @returns {{tone: Tone, text: string}}
 */
export function sentence(all, causes, leaderless, whole = true, silent = [], failures = []) {
  /** @type {string[]} */
  const parts = [];
  const cut = all.filter((dc) => !dc.reachable && !dc.left).map((dc) => dc.name);
  if (cut.length) parts.push(`${list(cut)} ${cut.length > 1 ? 'are' : 'is'} unreachable`);
  if (leaderless.length) parts.push(`${list(leaderless)} ${leaderless.length > 1 ? 'have' : 'has'} no leader`);
  parts.push(...failures.map((part, i) => (parts.length + i ? part : `${part[0].toUpperCase()}${part.slice(1)}`)));
  const bad = causes.filter((cause) => cause.tone === 'bad');
  const hit = all.map(({ name }) => name).filter((name) => bad.some((cause) => cause.dc === name));
  if (hit.length) {
    const services = new Set(bad.map((cause) => cause.service).filter(Boolean)).size;
    const dead = bad.filter((cause) => !cause.service).length;
    const said = [services && count(services, 'service'), dead && count(dead, 'node')].filter(Boolean).join(' and ');
    parts.push(`${said} ${services + dead === 1 ? 'fails' : 'fail'} in ${hit.length > 3 ? `${hit.length} datacenters` : list(hit)}`);
  }
  if (parts.length) return { tone: 'bad', text: `${parts.join(', ')}.` };
  const slow = all.filter((dc) => linkTone(dc) === 'warn').map((dc) => dc.name);
  const warnings = causes.filter((cause) => cause.tone === 'warn').length;
  if (slow.length) parts.push(`the link to ${list(slow)} is worse than usual`);
  if (warnings) parts.push(`${count(warnings, 'warning')}`);
  if (silent.length) parts.push(`what fails in ${list(silent)} is not known`);
  const [first = '', ...rest] = parts;
  if (first) return { tone: 'warn', text: `${first[0].toUpperCase()}${first.slice(1)}${rest.map((part) => `, ${part}`).join('')}.` };
  if (!whole) return { tone: 'none', text: 'Nothing that you may see fails.' };
  // Without a gateway, nobody counts them.
  if (!all.some((dc) => dc.catalog)) return { tone: 'good', text: `All is well${all.length > 1 ? `: ${all.length} datacenters are linked` : ''}.` };
  const services = all.reduce((sum, dc) => sum + (dc.catalog?.instances ?? 0), 0);
  const linked = all.length > 1 ? `${all.length} datacenters are linked, ` : '';
  return { tone: 'good', text: `All is well: ${linked}${count(services, 'instance')} of services ${services === 1 ? 'passes' : 'pass'}.` };
}
