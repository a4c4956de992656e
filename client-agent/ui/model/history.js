/** Links between datacenters as they were. Pure. */

import { span } from './time.js';

/**
 * What changed, for people, the last first. That a gateway which was started found the others is left out.
 * @param {LinkHistory} history
 * @returns {Told[]}
 */
export function links({ Changes: changes }) {
  /** When each datacenter was cut off. @type {Map<string, number>} */
  const cut = new Map();
  /** @type {Told[]} */
  const told = [];
  for (const [i, { Time, Datacenter: dc, Was: was, WasPath: wasPath, State: state, Path: path, Reason: reason }] of changes.entries()) {
    const at = Date.parse(Time);
    const since = cut.get(dc);
    if (state === 'unreachable') cut.set(dc, at);
    else cut.delete(dc);
    if (!was) continue;
    const one = { dc, at, output: reason };
    // A gateway that was started again does not know what came after its stop.
    const next = state === 'unreachable' ? changes.slice(i + 1).find((later) => later.Datacenter === dc) : undefined;
    if (next?.Was === '' && next.State === 'unreachable') told.push({ ...one, tone: 'none', text: `was not watched for ${span(Date.parse(next.Time) - at)}` });
    else if (state === 'unreachable') told.push({ ...one, tone: 'bad', text: 'became unreachable' });
    else if (state === 'left') told.push({ ...one, tone: 'none', text: 'left the federation' });
    else if (was !== 'linked') told.push({ ...one, tone: 'good', output: '', text: `reconnected over ${path}${since === undefined || at - since < 1000 ? '' : ` after ${span(at - since)}`}` });
    else if (path === 'quic') told.push({ ...one, tone: 'good', output: '', text: `returned from ${wasPath} to ${path}` });
    else told.push({ ...one, tone: 'warn', text: `switched from ${wasPath} to ${path}` });
  }
  return told.reverse();
}

/**
 * How a datacenter was reached between two times, as consecutive periods.
 * @param {Pick<Datacenter, 'name' | 'reachable' | 'left' | 'path' | 'isLinkKnown'>} dc as it was last seen
 * @param {LinkHistory} history
 * @param {number} from
 * @param {number} to
 * @param {number} [seen] the time at which it was last seen, if its link is not known now
 * @returns {{from: number, to: number, state: string}[]} `state`: a transport, `relay`, `unreachable`, `left` or `unknown`
 */
export function periods(dc, history, from, to, seen = from) {
  const stateOf = (/** @type {string} */ state, /** @type {string} */ path) => (state === 'linked' ? path.split(' ')[0] : state) || 'unknown';
  const ends = [
    { at: history.Since ? Date.parse(history.Since) : to, state: 'unknown' },
    ...history.Changes.filter((change) => change.Datacenter === dc.name).map((change) => ({ at: Date.parse(change.Time), state: stateOf(change.Was, change.WasPath) })),
    { at: dc.isLinkKnown ? to : seen, state: stateOf(dc.left ? 'left' : dc.reachable ? 'linked' : 'unreachable', dc.path) },
    { at: to, state: 'unknown' },
  ];
  let start = from;
  return ends.flatMap(({ at, state }) => {
    const period = { from: start, to: Math.min(at, to), state };
    start = Math.max(start, period.to);
    return period.to > period.from ? [period] : [];
  });
}
