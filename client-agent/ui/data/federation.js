/** Datacenters and links as a gateway sees them, which every page needs. */

import { config } from '../config.js';
import { aged, asUsual, datacenters, hasAges, memory, unlinked } from '../model/federation.js';
import { useEffect, useMemo, useState } from '../ui.js';
import { LINKS } from './hub.js';
import { inDc, useRead } from './live.js';

/** Seconds after which round trips and losses are told anew, though nothing changed. */
const MEASURED = 10;
/** Changes of links that count as the recent past. */
export const RECENT = 100;

/** The links of a datacenter with their last changes. @param {number} most changes @param {string} from empty: our own */
export const historyPath = (most, from) => `${LINKS}?changes=${most}${from && `&${inDc(from)}`}`;

/**
 * What a datacenter said last, and what is remembered of it. `''` is our own.
 * @type {Map<string, {answer?: Answer, at: number, all: Datacenter[], memory: import('../model/federation.js').Memory}>}
 */
const seen = new Map();

/** Where nobody tells of others, there is our own, and nothing says how it is. @type {Datacenter[]} */
const ALONE = [{ ...unlinked(config.datacenter), local: true }];

/**
 * @param {string} [from] datacenter that is asked; our own if it is not said
 * @returns {{all: Datacenter[], answer: Answer | undefined}} the one that was asked first. A datacenter without a gateway, or a
 *   token that may not see the others, has `all` of one.
 */
export function useFederation(from = '') {
  const answer = useRead(`${LINKS}${from && `?${inDc(from)}`}`, { wait: MEASURED });
  const last = seen.get(from) ?? { at: 0, all: [], memory: memory() };
  if (answer !== last.answer) {
    last.answer = answer;
    last.at = Date.now();
    last.all = datacenters(answer?.data?.Sites ?? [], last.memory, last.at).map((dc) => (from && dc.local ? { ...dc, other: true } : dc));
  }
  seen.set(from, last);
  // Only the history tells a link that fell back from one that never had QUIC.
  const fallen = last.all.filter((dc) => dc.worseFor !== undefined).map((dc) => `${dc.name} ${dc.path}`).join();
  const past = useRead(fallen && historyPath(RECENT, from), { version: fallen, every: 60_000 });
  const known = useMemo(() => (fallen ? last.all.map((dc) => asUsual(dc, past && (past.data?.History ?? { Changes: [] }))) : last.all), [last.all, past]);
  // Times go on while nothing is told.
  const [tick, draw] = useState(0);
  const ages = hasAges(known);
  useEffect(() => {
    if (!ages) return;
    const timer = setInterval(() => draw((n) => n + 1), 1000);
    return () => clearInterval(timer);
  }, [ages]);
  const all = useMemo(() => (ages ? aged(known, Date.now() - last.at) : known), [known, tick]);
  return { all: all.length ? all : ALONE, answer };
}

/**
 * How other datacenters were reached before, the last change last, as our gateway saw it.
 * @param {number} most changes
 * @param {string} [from] datacenter whose gateway is asked
 * @returns {LinkHistory}
 */
export function useHistory(most, from = '') {
  const { answer } = useFederation(from);
  const told = useRead(historyPath(most, from), { version: String(answer?.index) });
  return told?.data?.History ?? { Changes: [] };
}
