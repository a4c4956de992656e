/** Health: from checks to what is wrong. Pure. */

import { byName } from './order.js';

const ORDER = /** @type {const} */ (['bad', 'warn', 'off', 'none', 'good']);
/** The worse first. @param {Tone} a @param {Tone} b */
export const byTone = (a, b) => ORDER.indexOf(a) - ORDER.indexOf(b);

export const NODE_MAINTENANCE = '_node_maintenance';
const SERVICE_MAINTENANCE = '_service_maintenance:';

/** @param {Pick<Check, 'CheckID' | 'Status'>} check @returns {Tone} */
export function toneOf({ CheckID, Status }) {
  if (CheckID === NODE_MAINTENANCE || CheckID.startsWith(SERVICE_MAINTENANCE)) return 'off';
  return Status === 'passing' ? 'good' : Status === 'warning' ? 'warn' : 'bad';
}

/** The worst of some checks. @param {Check[]} checks @returns {Tone} */
export function worst(checks) {
  return checks.map(toneOf).sort(byTone)[0] ?? 'good';
}

/** An instance in maintenance is out of service by plan, whatever its other checks say. @param {Check[]} checks @returns {Tone} */
export const instanceTone = (checks) => (checks.some((check) => toneOf(check) === 'off') ? 'off' : worst(checks));

/** A service in one datacenter is red only if an instance fails and no healthy one is left. @param {Tone[]} instances @returns {Tone} */
export function serviceTone(instances) {
  const tone = [...instances].sort(byTone)[0] ?? 'good';
  return tone === 'bad' && instances.some((one) => one === 'good' || one === 'warn') ? 'warn' : tone;
}

/** The word for a `serviceTone`. */
export const SERVICE_WORDS = { bad: 'down', warn: 'degraded', off: 'maintenance', good: 'passing', none: 'unknown' };

/**
 * What the critical checks of a datacenter take out of service.
 * @param {Check[]} checks
 * @returns {{nodes: Map<string, Check[]>, services: Map<string, Check[]>}} the checks of each node itself, and those of each service
 */
export function outOfService(checks) {
  const critical = checks.filter((check) => check.Status === 'critical');
  return { nodes: grouped(critical.filter((check) => !check.ServiceID), (check) => check.Node), services: grouped(critical.filter((check) => check.ServiceID), (check) => check.ServiceName) };
}

/** @param {Check[]} checks @param {(check: Check) => string} by */
export function grouped(checks, by) {
  /** @type {Map<string, Check[]>} */
  const groups = new Map();
  for (const check of checks) groups.get(by(check))?.push(check) ?? groups.set(by(check), [check]);
  return groups;
}

/** @typedef {ReturnType<typeof outOfService>} Out */

export const WORDS = { bad: 'critical', warn: 'warning', off: 'maintenance', good: 'passing', none: 'unknown' };

/** When its status changed last, in milliseconds; `undefined`: not told. @param {Check} check */
export function changedAt({ StatusTime }) {
  const at = Date.parse(StatusTime ?? '');
  return Number.isNaN(at) ? undefined : at;
}

/**
 * Groups failing checks by their cause: a node that does not answer is one line, whatever runs on it.
 * @param {string} dc
 * @param {Check[]} checks none of them passing
 * @returns {Cause[]}
 */
export function causes(dc, checks) {
  const dead = new Set(checks.filter((check) => check.CheckID === 'serfHealth').map((check) => check.Node));
  /** @type {Map<string, {cause: Cause, instances: Set<string>, nodes: Set<string>}>} */
  const groups = new Map();
  for (const check of checks) {
    const tone = toneOf(check);
    const ofNode = dead.has(check.Node) || !check.ServiceName;
    const kind = dead.has(check.Node) ? 'dead' : tone === 'off' ? 'off' : `${tone} ${check.Name}`;
    const id = `${dc} ${ofNode ? `node ${check.Node}` : `service ${check.ServiceName}`} ${kind}`;
    let group = groups.get(id);
    if (!group) {
      const what = kind === 'dead' ? 'does not answer' : tone === 'off' ? 'is in maintenance' : `check “${check.Name}” ${check.Status === 'warning' ? 'reports a warning' : `is ${check.Status}`}`;
      const cause = { id, dc, what, tone: kind === 'dead' ? /** @type {const} */ ('bad') : tone, instances: 0, output: '' };
      group = { cause, instances: new Set(), nodes: new Set() };
      groups.set(id, group);
      if (!ofNode) group.cause.service = check.ServiceName;
    }
    const { cause } = group;
    group.nodes.add(check.Node);
    if (check.ServiceID) group.instances.add(`${check.Node} ${check.ServiceID}`);
    if (kind !== 'dead') cause.output ||= (tone === 'off' && check.Notes) || check.Output;
    if (kind !== 'dead' || check.CheckID === 'serfHealth') {
      const at = changedAt(check);
      // For as long as any of it is so.
      if (at !== undefined) cause.since = Math.min(at, cause.since ?? at);
    }
  }
  const all = [...groups.values()].map(({ cause, instances, nodes }) => {
    cause.instances = instances.size;
    if (nodes.size === 1) [cause.node] = nodes;
    return cause;
  });
  return all.sort(worse);
}

/** The worse first, then what concerns more. @param {Cause} a @param {Cause} b */
export function worse(a, b) {
  return byTone(a.tone, b.tone) || b.instances - a.instances || byName(a.dc, b.dc) || byName(a.id, b.id);
}
