/** The journal of a datacenter, as it is followed: what changed, in place of whole lists. Pure. */

import { toneOf } from './health.js';

/**
 * What is known of a journal once it has told more.
 * @param {Journal | undefined} before what was known; `undefined`: it was asked from its beginning
 * @param {Journal} told
 * @param {{after: number, most: number, kept: number}} how the index after which it was asked, how much it tells at once, and how much is kept
 * @returns {Journal}
 */
export function grown(before, told, { after, most, kept }) {
  const full = told.Changes.length >= most;
  const known = before && !full && told.CompleteAfter <= after ? before : { CompleteAfter: told.CompleteAfter, Changes: [] };
  const all = [...known.Changes, ...told.Changes];
  const Changes = all.slice(-kept);
  const cut = full || Changes.length < all.length;
  return { Changes, CompleteAfter: cut ? Math.max(known.CompleteAfter, Changes[0].Index) : known.CompleteAfter };
}

/** Changes after an index; `undefined`: some may be missing. @param {Journal} journal @param {number} index */
export function since({ CompleteAfter: complete, Changes: changes }, index) {
  return complete > index ? undefined : changes.filter((change) => change.Index > index);
}

/** Names a check among those of a datacenter. @param {{Node?: string, CheckID?: string}} check */
export const checkKey = ({ Node, CheckID }) => `${Node}\n${CheckID}`;

/**
 * Checks of one status, after some changes of health.
 * @param {Check[]} checks that had it before
 * @param {string} status
 * @param {Change[]} changes since then
 * @param {Map<string, string>} notes of checks by which something is in maintenance: the journal has none
 * @returns {Check[]}
 */
export function checksAfter(checks, status, changes, notes) {
  if (!changes.length) return checks;
  const all = new Map(checks.map((check) => [checkKey(check), check]));
  for (const change of changes) {
    const key = checkKey(change);
    const { Node = '', CheckID = '', CheckName: Name = '', Output = '', ServiceID = '', ServiceName = '', Time: StatusTime } = change;
    const Notes = notes.get(key) ?? all.get(key)?.Notes ?? '';
    if (change.Status === status) all.set(key, { Node, CheckID, Name, Status: status, Notes, Output, ServiceID, ServiceName, StatusTime });
    else all.delete(key);
  }
  return [...all.values()];
}

/** Whether the journal, which keeps 256 bytes of an output, may have cut it. @param {Change} change */
export const mayBeCut = ({ Output: output = '' }) => new TextEncoder().encode(output).length > 250;

/** Nodes with a check of which the journal lacks the notes or the end of the output, with the index of the last such change. @param {Change[]} changes @returns {Map<string, number>} */
export function incomplete(changes) {
  const isOff = (/** @type {Change} */ { CheckID = '', Status = '' }) => toneOf({ CheckID, Status }) === 'off';
  const found = changes.filter((change) => change.Status && change.Status !== 'passing' && (isOff(change) || mayBeCut(change)));
  return new Map(found.map(({ Node = '', Index }) => [Node, Index]));
}
