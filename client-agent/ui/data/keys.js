/** Reads and writes many keys at once. */

import { batches, bytes, isTooLarge } from '../model/keys.js';
import { escape } from '../route.js';
import { inDc } from './live.js';
import { exchange, messageOf, Refusal, request } from './request.js';

/** @param {string} dc @param {string} key */
export const keyPath = (dc, key) => `/v1/kv/${escape(key)}?${inDc(dc)}`;

/** The entries or the names below a prefix. @param {string} dc @param {string} name @param {'recurse' | 'keys'} how */
export async function readFolder(dc, name, how) {
  try {
    return await exchange('GET', `${keyPath(dc, name)}&${how}`);
  } catch (refusal) {
    if (refusal instanceof Refusal && refusal.status === 404) return { data: [], filtered: false };
    throw refusal;
  }
}

/** The index of each key, which is 0 if it does not exist. @param {string} dc @param {string[]} keys @returns {Promise<Map<string, number>>} */
export async function readIndexes(dc, keys) {
  const indexes = new Map();
  for (const some of batches(keys.map((Key) => ({ KV: { Verb: 'get-or-empty', Key } })))) {
    const { Results: results } = await request('PUT', `/v1/txn?${inDc(dc)}`, some);
    for (const { KV: entry } of results ?? []) indexes.set(entry.Key, entry.ModifyIndex);
  }
  return indexes;
}

/** @param {Operation} operation */
function conflict({ KV: { Key: key, Index: index } }) {
  return new Error(index === 0 ? `The key ${key} already exists.` : `Somebody else has changed or deleted ${key}.`);
}

/** Sends one transaction. @param {string} dc @param {Operation[]} some */
async function send(dc, some) {
  // In base64, the largest values do not fit into a transaction.
  if (isTooLarge(some[0])) {
    const { Key: key, Value: value = null, Flags: flags, Index: index } = some[0].KV;
    const done = await request('PUT', `${keyPath(dc, key)}&flags=${flags}${index === undefined ? '' : `&cas=${index}`}`, bytes(value)).catch((error) => {
      throw new Error(`${key}: ${messageOf(error)}`);
    });
    if (done !== true) throw conflict(some[0]);
    return;
  }
  try {
    await request('PUT', `/v1/txn?${inDc(dc)}`, some);
  } catch (refusal) {
    if (!(refusal instanceof Refusal) || refusal.status !== 409) throw refusal;
    // A transaction also reports a missing permission with this status.
    const [{ OpIndex: of, What: what }] = JSON.parse(refusal.message).Errors;
    const { Key: key, Index: index } = some[of].KV;
    const now = await request('GET', keyPath(dc, key)).catch(() => undefined);
    if (now && index !== undefined && now[0].ModifyIndex !== index) throw conflict(some[of]);
    throw new Error(`${key}: ${what}.`);
  }
}

/**
 * Does all operations, as many at a time as a transaction takes.
 * @param {string} dc @param {Operation[]} all
 * @param {string} done what happens to a key, for who reads how far it came @param {Work} work
 */
export async function apply(dc, all, done, { report, signal }) {
  let before = 0;
  const steps = batches(all);
  for (const some of steps) {
    const progress = steps.length > 1 ? `${before} of ${all.length} keys were ${done}.` : `No key was ${done}.`;
    if (signal.aborted) throw new Error(`Stopped. ${progress}`);
    report(progress);
    try {
      await send(dc, some);
    } catch (error) {
      throw new Error(`${messageOf(error)} ${progress}`);
    }
    before += some.length;
  }
}
