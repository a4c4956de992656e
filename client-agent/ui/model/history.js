/** Links between datacenters as they were. Pure. */

import { span } from './time.js';

/** @typedef {import('./health.js').Tone} Tone */

/**
 * How a datacenter was reached until then, and how since then.
 * @typedef {object} LinkChange
 * @property {string} Time
 * @property {string} Datacenter
 * @property {'' | 'linked' | 'unreachable' | 'left'} Was empty: the gateway did not know it
 * @property {string} WasPath
 * @property {'linked' | 'unreachable' | 'left'} State
 * @property {string} Path
 * @property {string} Reason
 */

/** The last change last; none is missing since then. @typedef {{Since?: string, Changes: LinkChange[]}} History */

/** @typedef {{dc: string, tone: Tone, text: string, output: string, at: number}} Told */

/**
 * What changed, for people, the last first. That a gateway which was started found the others is left out.
 * @param {History} history
 * @returns {Told[]}
 */
export function links({ Changes: changes }) {
  /** When each datacenter was cut off. @type {Map<string, number>} */
  const cut = new Map();
  /** @type {Told[]} */
  const told = [];
  for (const { Time, Datacenter: dc, Was: was, WasPath: wasPath, State: state, Path: path, Reason: reason } of changes) {
    const at = Date.parse(Time);
    const since = cut.get(dc);
    if (state === 'unreachable') cut.set(dc, at);
    else cut.delete(dc);
    if (!was) continue;
    const one = { dc, at, output: reason };
    if (state === 'unreachable') told.push({ ...one, tone: 'bad', text: 'became unreachable' });
    else if (state === 'left') told.push({ ...one, tone: 'none', text: 'left' });
    else if (was !== 'linked') told.push({ ...one, tone: 'good', output: '', text: `was linked again by ${path}${since === undefined || at - since < 1000 ? '' : ` after ${span(at - since)}`}` });
    else if (path === 'quic') told.push({ ...one, tone: 'good', output: '', text: `went back from ${wasPath} to ${path}` });
    else told.push({ ...one, tone: 'warn', text: `went from ${wasPath} to ${path}` });
  }
  return told.reverse();
}
