/** What the journal of a datacenter says, for people. Pure. */

import { toneOf } from './health.js';
import { mayBeCut } from './journal.js';

/** @type {{[status: string]: Tone}} */
const TONES = { passing: 'good', warning: 'warn', critical: 'bad' };

/**
 * @param {Change} change
 * @returns {{tone: Tone, node: string, service: string, text: string, output: string, at: number | undefined}} `service` is empty where it is
 *   of the node itself
 */
export function describe(change) {
  const { Kind: kind, Node: node = '', ServiceName: service = '', Time: time, Status: status = '' } = change;
  const at = time ? Date.parse(time) : undefined;
  const said = { node, service, at, output: '' };
  if (kind === 'health') {
    if (toneOf({ CheckID: change.CheckID ?? '', Status: status }) === 'off') {
      return { ...said, tone: status ? 'off' : 'good', text: status ? 'went into maintenance' : 'came out of maintenance' };
    }
    const output = status === 'passing' ? '' : `${change.Output ?? ''}${mayBeCut(change) ? ' …' : ''}`.split('\n')[0];
    const was = change.Was ? `, was ${change.Was}` : '';
    return { ...said, output, tone: TONES[status] ?? 'none', text: `${status || 'check removed'}${was}` };
  }
  if (kind === 'leader') return { ...said, tone: 'good', text: 'became the leader' };
  const action = { added: 'registered', changed: 'registration changed', removed: 'deregistered' }[change.Action ?? 'changed'];
  return { ...said, tone: change.Action === 'removed' ? 'off' : 'none', text: action };
}

/**
 * Changes for a list, the last first. What several instances have in common is said once, and the first status of a check belongs to the
 * registration that brought it.
 * @param {Change[]} changes of any kinds
 */
export function latest(changes) {
  const id = (/** @type {Change} */ { Index, Node, ServiceID }) => `${Index} ${Node} ${ServiceID}`;
  const added = new Set(changes.filter(({ Action }) => Action === 'added').map(id));
  /** @type {(ReturnType<typeof describe> & {change: Change, times: number})[]} */
  const all = [];
  for (const change of [...changes].reverse().sort((a, b) => b.Index - a.Index)) {
    if (change.Kind === 'health' && !change.Was && added.has(id(change))) continue;
    const told = describe(change);
    const last = all.at(-1);
    const same = last && last.service === told.service && last.node === told.node && last.text === told.text && last.output === told.output;
    if (same) last.times += 1;
    else all.push({ ...told, change, times: 1 });
  }
  return all;
}
