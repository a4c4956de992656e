/** The drains of the federation. Each datacenter keeps its own list, so each is asked. */

import { merged, subject } from '../model/drains.js';
import { FEW } from '../model/federation.js';
import { inDc, useRead, useReads, useWrites } from './live.js';

export const DRAINS = '/v1/operator/drain';

/**
 * The list has no blocking query, so it is polled. A change of our own makes the others be read again.
 * @param {Datacenter[]} all our own first
 * @param {boolean} [everywhere] whether all are asked in a large federation, too
 * @returns {{drains: Drain[], unread: string[], error?: string}} `unread`: datacenters whose list is not known;
 *   `error`: why our own is not
 */
export function useDrains(all, everywhere) {
  const writes = useWrites();
  const own = useRead(DRAINS, { every: 5000, version: writes });
  const members = all.filter((dc) => !dc.left);
  const others = everywhere || all.length <= FEW ? members.slice(1).filter((dc) => dc.reachable && dc.state.word !== 'unknown') : [];
  const version = `${writes} ${own?.data?.map((/** @type {any} */ drain) => `${drain.Datacenter} ${drain.Service}`)}`;
  const answers = useReads(others.map(({ name }) => ({ path: `${DRAINS}?${inDc(name)}`, every: 15_000, version })));
  const lists = new Map([[all[0].name, own]]);
  others.forEach(({ name }, i) => lists.set(name, answers[i]));
  const unread = members.map(({ name }) => name).filter((name) => !lists.has(name) || lists.get(name)?.error);
  return { drains: merged([...lists], Date.now()), unread, error: own?.status === 403 ? 'the token lacks operator:read' : own?.error };
}

/** Milliseconds between forecasts, each of which resolves every name of every datacenter. */
const FORECAST = 60_000;
/** Drains whose forecasts one page follows. */
const MOST = 8;

/** @param {Pick<Drain, 'dc' | 'service'>[]} drains @returns {Map<string, Answer | undefined>} by their `subject`, for the first few */
export function useForecasts(drains) {
  const some = drains.slice(0, MOST);
  const version = useWrites();
  const answers = useReads(some.map(({ dc, service }) => ({ path: `/v1/internal/what-if/${encodeURIComponent(dc)}?service=${encodeURIComponent(service)}`, every: FORECAST, version, isSlow: true })));
  return new Map(some.map((drain, i) => [subject(drain), answers[i]]));
}
