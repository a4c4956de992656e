/** What failing checks mean for services: checks alone do not tell what runs on a node, or whether another instance is healthy. */

import { described } from '../model/federation.js';
import { instanceTone, judged, outOfService, toneInCatalog, toneOf, worse } from '../model/health.js';
import { useDrains } from './drains.js';
import { useFailing } from './failing.js';
import { useReads } from './live.js';

/** Nodes, and services, that are looked up. If more are affected, none is. */
const MOST = 40;

/**
 * Reads the catalog's entries of some nodes or services.
 * @param {'node' | 'service'} kind @param {[string, string, string][]} items each a datacenter, a name and a version
 * @returns {(dc: string, name: string) => any[] | undefined} the instances; none until they arrive, `undefined` if they cannot be known
 */
function useCatalog(kind, items) {
  const asked = new Map(items.map(([dc, name, version]) => [`${dc} ${name}`, { path: `/v1/catalog/${kind}/${encodeURIComponent(name)}?stale&dc=${encodeURIComponent(dc)}`, version, every: 20_000 }]));
  const keys = asked.size > MOST ? [] : [...asked.keys()];
  const answers = useReads(keys.length ? [...asked.values()] : []);
  return (dc, name) => {
    const i = keys.indexOf(`${dc} ${name}`);
    const answer = answers[i];
    if (i < 0 || answer?.filtered || (answer && answer.data === undefined)) return undefined;
    return kind === 'node' ? Object.values(answer?.data?.Services ?? {}) : (answer?.data ?? []);
  };
}

/**
 * The datacenters with their drains and their instances in maintenance, and what fails in them.
 * @param {Datacenter[]} all our own first
 * @param {{outages?: boolean, everywhere?: boolean}} [how] `outages`: whether each cause is judged by the services that it takes down;
 *   `everywhere`: as for `useDrains`
 */
export function useImpact(all, { outages, everywhere } = {}) {
  const failing = useFailing(all);
  const drains = useDrains(all, everywhere);
  const out = new Map([...failing.checks].map(([dc, checks]) => [dc, outOfService(checks)]));
  const nodes = [...out].flatMap(([dc, { nodes }]) => [...nodes].map(([name, checks]) => ({ dc, name, isOff: instanceTone(checks) === 'off' })));
  const hosted = useCatalog('node', nodes.filter(({ isOff }) => isOff || outages).map(({ dc, name }) => [dc, name, '']));

  const maintenance = new Map([...failing.checks].map(([dc, checks]) => {
    const own = checks.filter((check) => check.ServiceID && toneOf(check) === 'off').map((check) => `${check.Node} ${check.ServiceID}`);
    const ofNodes = nodes.filter((node) => node.dc === dc && node.isOff).flatMap(({ name }) => hosted(dc, name)?.map(({ ID }) => `${name} ${ID}`) ?? []);
    return [dc, new Set([...own, ...ofNodes]).size];
  }));

  const servicesOf = (/** @type {Cause} */ { dc, node = '', service }) => (service ? [service] : hosted(dc, node)?.map(({ Service }) => Service));
  const critical = outages ? failing.causes.filter((cause) => cause.tone === 'bad') : [];
  const instances = useCatalog('service', critical.flatMap((cause) => (servicesOf(cause) ?? []).map(
    (name) => /** @type {[string, string, string]} */ ([cause.dc, name, `${out.get(cause.dc)?.services.get(name)?.length}`]),
  )));
  const judge = (/** @type {Cause} */ cause) =>
    judged(cause, servicesOf(cause), (name) => {
      const found = instances(cause.dc, name);
      return found ? toneInCatalog(found, name, out.get(cause.dc) ?? outOfService([])) : 'none';
    });
  return { all: described(all, drains.drains, maintenance), drains, failing: outages ? { ...failing, causes: failing.causes.map(judge).sort(worse) } : failing };
}
