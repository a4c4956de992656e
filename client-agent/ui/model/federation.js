/** Datacenters and the links to them, from what the API says of both. Pure. */

import { byName } from './order.js';
import { span, trip } from './time.js';

/** Up to so many datacenters, pages ask each of them; of more, only our own. */
export const FEW = 8;

/** Milliseconds for which round trips are remembered. */
const TRIPS = 900_000;

/** A way that it has been on for so long is the usual one. */
const USUAL = 3_600_000;

/** Packets of a link as they were counted. @typedef {{at: number, sent: number, lost: number}[]} Samples */

/**
 * What is remembered between answers.
 * @typedef {{neighbours: Map<string, string[]>, packets: Map<string, Samples>, trips: Map<string, Trip[]>}} Memory
 */

/** @returns {Memory} */
export const memory = () => ({ neighbours: new Map(), packets: new Map(), trips: new Map() });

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

/** A datacenter of which no gateway tells. `judge` of `state.js` fills in its state. @param {string} name @returns {Datacenter} */
export const unlinked = (name) => ({
  name, local: false, isLinkKnown: false, reachable: true, left: false, since: 0, path: '', via: '', why: '', rtt: 0, fallback: '', loss: 0, neighbours: [], error: '', raw: {},
  state: { tone: 'none', word: 'unknown', text: '', isCurrent: true }, link: { tone: 'none', text: '' }, findings: [],
});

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
  const rtt = reachable ? site.RttUs : 0;
  const trips = [...(memory.trips.get(name) ?? []).filter(({ at }) => now - at < TRIPS), { at: now, us: rtt }].slice(-200);
  memory.trips.set(name, trips);
  return {
    ...unlinked(name),
    isLinkKnown: true,
    local: site.Local,
    reachable,
    left: site.State === 'left',
    since: site.SinceMs,
    path: reachable && !site.Local ? pathOf(site.Path) : '',
    // A relay that is dialled when it is asked for is not chosen yet.
    via: way?.Via ?? /^relay via ([^,]+)/.exec(site.Path)?.[1] ?? '',
    why: way?.Reason ?? '',
    rtt,
    trips,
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

/** Paths from the best to the worst. */
const PATHS = ['quic', 'tcp', 'proxy', 'relay'];

/**
 * A gateway also reports a fallback for a link that never had QUIC. Such a link is not worse than usual.
 * @param {Datacenter} dc
 * @param {LinkHistory | undefined} history `undefined`: it has not arrived yet
 * @returns {Datacenter}
 */
export function asUsual(dc, history) {
  if (dc.worseFor === undefined) return dc;
  const own = history?.Changes.filter((change) => change.Datacenter === dc.name);
  const isBetter = (/** @type {string} */ path) => path && PATHS.indexOf(pathOf(path)) < PATHS.indexOf(dc.path);
  const fell = own && (!own.length || own.some((change) => isBetter(change.WasPath) || isBetter(change.Path)));
  return fell ? dc : { ...dc, worseFor: undefined, fallback: '' };
}

/**
 * Adds the drains of each datacenter, and counts its instances in maintenance apart from the critical ones.
 * @param {Datacenter[]} all @param {Drain[]} drains @param {Map<string, number>} maintenance instances by datacenter
 * @returns {(Datacenter & {maintained: number})[]}
 */
export function described(all, drains, maintenance) {
  return all.map(({ catalog, ...dc }) => {
    const off = Math.min(catalog?.critical ?? 0, maintenance.get(dc.name) ?? 0);
    return { ...dc, maintained: maintenance.get(dc.name) ?? 0, drains: drains.filter((drain) => drain.dc === dc.name), catalog: catalog && { ...catalog, critical: catalog.critical - off, maintenance: off } };
  });
}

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

/** Changes whenever the catalog of a datacenter should be read again. @param {Datacenter} dc */
export const versionOf = ({ catalog, reachable, state }) => `${catalog?.version} ${reachable} ${state.isCurrent}`;

/** Statuses of checks that fail. */
export const FAILING = /** @type {const} */ (['critical', 'warning']);

/**
 * Which of them a datacenter may have. One that shares no summary of its catalog has to be asked.
 * @param {Datacenter} dc
 */
export const failingIn = ({ catalog, reachable }) => FAILING.filter((status) => (catalog ? catalog[status] > 0 : reachable));

/** Whether the token sees all that was asked for. @param {({status: number, filtered?: boolean} | undefined)[]} answers */
export const seesAll = (answers) => !answers.some((answer) => answer?.filtered || answer?.status === 403);

/** How its link is, apart from its services. @param {Datacenter} dc @returns {Tone} */
export function linkTone(dc) {
  if (dc.local) return 'good';
  if (dc.left) return 'none';
  if (!dc.reachable) return 'bad';
  return dc.worseFor !== undefined || dc.loss >= 0.01 ? 'warn' : 'good';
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

/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {number} n @param {string} thing */
export const count = (n, thing) => `${n} ${thing}${n === 1 ? '' : 's'}`;

/** @param {number} spare servers that can fail without a loss of the quorum */
export const tolerance = (spare) => `tolerates ${spare > 0 ? count(spare, 'server failure') : 'no server failure'}`;
