/** Datacenters as they were at an earlier time. Pure. */

import { linkLine, linkTone, pathOf } from './federation.js';
import { toneOf } from './health.js';

/**
 * All datacenters as they were at a time. Those that nobody knew then are left out.
 * @param {Datacenter[]} all as they are now
 * @param {LinkHistory} history
 * @param {number} at
 * @param {(dc: string) => number | undefined} critical checks that failed then; `undefined`: not known
 * @returns {Datacenter[]}
 */
export const before = (all, history, at, critical) => linksAt(all, history, at, critical).map(withState);

/** The past has no verdict, so only a lost link or a failed check is known of it. @param {Datacenter} dc @returns {Datacenter} */
function withState(dc) {
  /** @type {State} */
  let state = { tone: 'none', word: 'linked', text: '', isCurrent: true };
  if (!dc.reachable) state = { tone: linkTone(dc), word: dc.left ? 'left' : 'unreachable', text: '', isCurrent: false };
  else if (dc.catalog?.critical) state = { ...state, tone: 'warn', word: 'degraded' };
  return { ...dc, state, link: { tone: linkTone(dc), text: linkLine(dc) }, findings: [] };
}

/** @param {Datacenter[]} all @param {LinkHistory} history @param {number} at @param {(dc: string) => number | undefined} critical @returns {Datacenter[]} */
function linksAt(all, history, at, critical) {
  const start = Date.parse(history.Since ?? '') || at;
  return all.flatMap((dc) => {
    const failing = critical(dc.name);
    const catalog = failing === undefined ? undefined : { services: 0, instances: 0, passing: 0, warning: 0, critical: failing, version: '' };
    const then = { ...dc, catalog, rtt: 0, trips: [], loss: 0, worseFor: undefined, fallback: '' };
    if (dc.local) return [then];
    const own = history.Changes.filter((change) => change.Datacenter === dc.name);
    const next = own.find((change) => Date.parse(change.Time) > at);
    const last = own.findLast((change) => Date.parse(change.Time) <= at);
    const now = dc.left ? 'left' : dc.reachable ? 'linked' : 'unreachable';
    const [state, path] = next ? [next.Was, next.WasPath] : [now, last?.Path ?? dc.path];
    if (!state) return [];
    const since = at - (last ? Date.parse(last.Time) : start);
    const fell = state === 'linked' && last?.Was === 'linked' && pathOf(path) !== 'quic';
    return [
      {
        ...then, since, reachable: state === 'linked', left: state === 'left', path: pathOf(path), via: path.split(' via ')[1] ?? '', why: last?.Reason ?? '',
        error: state === 'unreachable' ? (last?.Reason ?? '') : '', worseFor: fell ? since : undefined, fallback: fell ? last.Reason : '',
      },
    ];
  });
}

/**
 * How many checks were critical at a time, apart from maintenance: those of now, with all undone that the journal tells of since then.
 * @param {{Node: string, CheckID: string}[]} now
 * @param {Change[]} journal changes of health, the last one last
 * @param {boolean} whole whether it begins before that time
 * @param {number} at
 * @returns {number | undefined} `undefined`: the journal does not reach back so far
 */
export function criticalAt(now, journal, whole, at) {
  const time = (/** @type {Change} */ change) => Date.parse(change.Time ?? '');
  if (!whole && !(time(journal[0] ?? {}) <= at)) return undefined;
  const failing = new Set(now.map(({ Node, CheckID }) => `${Node}\n${CheckID}`));
  for (const change of [...journal].reverse()) {
    if (time(change) <= at) break;
    const id = `${change.Node}\n${change.CheckID}`;
    if (change.Was === 'critical') failing.add(id);
    else failing.delete(id);
  }
  return [...failing].filter((id) => toneOf({ CheckID: id.split('\n')[1], Status: 'critical' }) === 'bad').length;
}
