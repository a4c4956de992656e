/** Counts the instances in maintenance: checks alone do not tell what runs on a node. */

import { described } from '../model/federation.js';
import { instanceTone, outOfService, toneOf } from '../model/health.js';
import { useDrains } from './drains.js';
import { useFailing } from './failing.js';
import { inDc, useReads } from './live.js';

/** Nodes in maintenance that are looked up. */
const MOST = 40;

/**
 * The datacenters with their drains and their instances in maintenance, and what fails in them.
 * @param {Datacenter[]} all our own first
 * @param {{everywhere?: boolean}} [how] as for `useDrains`
 */
export function useImpact(all, { everywhere } = {}) {
  const failing = useFailing(all);
  const drains = useDrains(all, everywhere);
  const nodes = [...failing.checks].flatMap(([dc, checks]) => [...outOfService(checks).nodes].filter(([, own]) => instanceTone(own) === 'off').map(([name]) => ({ dc, name })));
  const hosted = useReads(nodes.slice(0, MOST).map(({ dc, name }) => ({ path: `/v1/catalog/node/${encodeURIComponent(name)}?stale&${inDc(dc)}`, version: '', every: 20_000 })));

  const maintenance = new Map([...failing.checks].map(([dc, checks]) => {
    const own = checks.filter((check) => check.ServiceID && toneOf(check) === 'off').map((check) => `${check.Node} ${check.ServiceID}`);
    const ofNodes = nodes.flatMap((node, i) => (node.dc === dc ? Object.keys(hosted[i]?.data?.Services ?? {}).map((id) => `${node.name} ${id}`) : []));
    return [dc, new Set([...own, ...ofNodes]).size];
  }));
  return { all: described(all, drains.drains, maintenance), drains, failing };
}
