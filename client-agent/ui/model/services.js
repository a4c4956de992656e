/** Lists of services, kept current by what changed. Pure. */

import { grouped, instanceTone, serviceTone } from './health.js';
import { since } from './journal.js';

/** Services that are looked at one by one; where more changed, the whole list is read again. */
const MOST = 40;

/**
 * Services that changed since a list was made, each with the index of its last change.
 * @param {Journal} journal
 * @param {number} index of the list
 * @returns {Map<string, number> | undefined} `undefined`: that cannot be said
 */
export function changedSince(journal, index) {
  const changes = since(journal, index);
  if (!changes) return undefined;
  /** @type {Map<string, number>} */
  const names = new Map();
  for (const { Index: at, ServiceName: name } of changes) {
    // A node changed, and with it each service on it.
    if (!name) return undefined;
    names.set(name, at);
  }
  return names.size > MOST ? undefined : names;
}

/**
 * The list with the services that were looked at since.
 * @param {Summary[]} list
 * @param {Map<string, any[]>} looked instances as `/v1/health/service` has them
 * @returns {Summary[]}
 */
export function updated(list, looked) {
  if (!looked.size) return list;
  const others = list.filter(({ Name }) => !looked.has(Name));
  return [...others, ...[...looked].filter(([, instances]) => instances.length).map(([name, instances]) => summary(name, instances))];
}

/** Each check of an instance counts, those of its node too. @param {string} Name @param {any[]} instances @returns {Summary} */
function summary(Name, instances) {
  const checks = instances.flatMap(({ Checks }) => Checks);
  const count = (/** @type {string} */ status) => checks.filter(({ Status }) => Status === status).length;
  const [ChecksPassing, ChecksWarning] = [count('passing'), count('warning')];
  return {
    Name, Tags: [...new Set(instances.flatMap(({ Service }) => Service.Tags ?? []))], Nodes: [...new Set(instances.map(({ Node }) => Node.Node))],
    InstanceCount: instances.length, ChecksPassing, ChecksWarning, ChecksCritical: checks.length - ChecksPassing - ChecksWarning,
  };
}

/**
 * The state of a service in a list. A summary counts checks, so the critical checks of its datacenter tell how many instances are out.
 * @param {Summary} summary
 * @param {import('./health.js').Out} out
 * @returns {{tone: Tone, off: number}} `off`: instances in maintenance
 */
export function standing({ Name, Nodes, InstanceCount, ChecksCritical, ChecksWarning }, out) {
  if (!ChecksCritical) return { tone: ChecksWarning ? 'warn' : 'good', off: 0 };
  const own = out.services.get(Name) ?? [];
  const nodes = (Nodes ?? []).flatMap((node) => (out.nodes.has(node) ? [out.nodes.get(node) ?? []] : []));
  const instances = [...grouped(own.filter((check) => !out.nodes.has(check.Node)), (check) => `${check.Node} ${check.ServiceID}`).values()];
  const tones = [...nodes, ...instances].map(instanceTone);
  // Other critical checks are those of further instances on these nodes, or are not known yet. Each may stand for an instance.
  const others = ChecksCritical - own.length - nodes.flat().length;
  const further = Math.max(0, Math.min(InstanceCount - tones.length, Math.floor(others / (nodes[0]?.length ?? 1))));
  tones.push(...Array(further).fill(nodes.length ? tones[0] : 'bad'));
  const off = tones.filter((tone) => tone === 'off').length;
  if (tones.length < InstanceCount) tones.push(ChecksWarning ? 'warn' : 'good');
  return { tone: serviceTone(tones), off };
}
