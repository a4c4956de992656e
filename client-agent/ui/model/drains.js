/** Drains, from the list that each datacenter keeps. Pure. */

import { byName } from './order.js';
import { parseDuration, span } from './time.js';

/**
 * One entry for each datacenter and service. Where lists differ, the first one that has the drain gives the details.
 * @param {[string, Pick<Answer, 'data' | 'at'> | undefined][]} lists each datacenter with its answer
 * @param {number} now
 * @returns {Drain[]}
 */
export function merged(lists, now) {
  /** @type {Map<string, Drain>} */
  const all = new Map();
  const answered = lists.filter(([, answer]) => answer?.data).map(([name]) => name);
  for (const [name, answer] of lists) {
    for (const { Datacenter: dc, Service: service, Reason: reason, KeepPercent: keep, RemainingMs: left, OpenConnections: open } of answer?.data ?? []) {
      const ends = (answer?.at ?? now) + left;
      if (ends <= now) continue;
      const drain = all.get(`${dc} ${service}`) ?? { dc, service, reason, keep, ends, by: /** @type {string[]} */ ([]), missing: answered, open: 0, isCounted: true };
      drain.open += open ?? 0;
      drain.isCounted &&= open >= 0 || name === dc;
      all.set(`${dc} ${service}`, { ...drain, by: [...drain.by, name], missing: drain.missing.filter((other) => other !== name) });
    }
  }
  return [...all.values()].sort((a, b) => byName(a.dc, b.dc) || byName(a.service, b.service));
}

/** What is drained: `dc2`, or `web in dc2`. @param {Pick<Drain, 'dc' | 'service'>} drain */
export const subject = ({ dc, service }) => (service ? `${service} in ${dc}` : dc);

/** @param {Drain} drain @param {string[]} unread */
export const openLine = ({ open, isCounted, missing }, unread) =>
  `Open connections through the gateways: ${isCounted && !missing.length && !unread.length ? '' : 'at least '}${open}. Those over a route are not counted.`;

/** The drains of one datacenter in a few words; empty if it has none. @param {Drain[]} drains a drain of all services first @param {number} now */
export function drainLine(drains = [], now) {
  const [first] = drains;
  if (!first) return '';
  const ends = first.service ? Math.max(...drains.map((drain) => drain.ends)) : first.ends;
  return `${first.service ? 'partly drained' : 'drained'}, ${span(ends - now, true)} left`;
}

/** The longest drain that the servers accept, in milliseconds. */
const LONGEST = 72 * 3_600_000;

/** What is wrong with the fields of a drain; empty if nothing is. @param {{duration: string, keep: string}} fields */
export function drainProblem({ duration, keep }) {
  const ms = parseDuration(duration);
  if (!(ms >= 1000 && ms <= LONGEST)) return 'The duration must be between 1s and 72h, such as 5m or 1h30m.';
  return /^\d{1,2}$/.test(keep) ? '' : 'The part that stays must be a whole percentage below 100.';
}

/** The fields of the dialog for a drain that runs, or for a new one. @param {Drain | undefined} drain @param {number} now */
export function fieldsOf(drain, now) {
  if (!drain) return { duration: '1h', keep: '0', reason: '' };
  // Rounded up, so that a change of the other fields does not shorten it.
  const minutes = Math.min(LONGEST / 60_000, Math.max(1, Math.ceil((drain.ends - now) / 60_000)));
  const duration = `${minutes >= 60 ? `${Math.floor(minutes / 60)}h` : ''}${minutes % 60 ? `${minutes % 60}m` : ''}`;
  return { duration, keep: String(drain.keep), reason: drain.reason };
}
