/**
 * What the token may do in each datacenter, so that buttons which would be refused are not there.
 *
 * The question is a POST, since Consul asks it so; it changes nothing. Where an agent takes writes from some networks only, it is refused
 * elsewhere, as the buttons' own requests would be.
 */

import { config } from '../config.js';
import { isExported } from '../model/rights.js';
import { useEffect, useState } from '../ui.js';
import { reportRefusal } from './identity.js';
import { inDc, useRead } from './live.js';
import { Refusal, request } from './request.js';
import { useDatacenter } from './state.js';
import { useToken } from './token.js';

/** @typedef {{Resource: string, Access: string, Segment?: string}} Question */

/** Questions of one request at most. */
const BATCH = 64;
/** Milliseconds after which a question is asked again, because policies change, and the same after a failure. */
const REFRESH = 30_000;
const RETRY = 3000;

/** The questions that wait for the next request. @type {{dc: string, question: Question, settle: PromiseWithResolvers<boolean>}[]} */
let open = [];

async function ask() {
  const [{ dc }] = open;
  const batch = open.filter((one) => one.dc === dc).slice(0, BATCH);
  open = open.filter((one) => !batch.includes(one));
  if (open.length) queueMicrotask(ask);
  try {
    const answers = await request('POST', `/v1/internal/acl/authorize?${inDc(dc)}`, batch.map(({ question }) => question));
    batch.forEach(({ settle }, i) => settle.resolve(answers[i].Allow));
  } catch (refusal) {
    batch.forEach(({ settle }) => settle.reject(refusal));
  }
}

/** Fails if the agent does not tell. @param {string} dc @param {Question} question @returns {Promise<boolean>} */
export function may(dc, question) {
  if (!config.acls) return Promise.resolve(true);
  const waiting = open.find((one) => one.dc === dc && JSON.stringify(one.question) === JSON.stringify(question));
  if (waiting) return waiting.settle.promise;
  const settle = /** @type {PromiseWithResolvers<boolean>} */ (Promise.withResolvers());
  if (!open.length) queueMicrotask(ask);
  open.push({ dc, question, settle });
  return settle.promise;
}

/**
 * The questions that buttons follow. A page may have hundreds with the same one.
 * @type {Map<string, {allowed: boolean, timer: number, readers: Set<() => void>}>}
 */
const followed = new Map();

/** Keeps an answer current until nobody follows it. @param {string} key @param {string} dc @param {Question} question */
function follow(key, dc, question) {
  const entry = { allowed: false, timer: 0, readers: /** @type {Set<() => void>} */ (new Set()) };
  const update = async () => {
    let pause = REFRESH;
    try {
      entry.allowed = await may(dc, question);
      reportRefusal('');
    } catch (refusal) {
      const isRefused = refusal instanceof Refusal && refusal.status === 403;
      if (isRefused) reportRefusal(refusal.message);
      entry.allowed &&= !isRefused;
      if (!isRefused && !document.hidden) pause = RETRY;
    }
    entry.readers.forEach((reader) => reader());
    if (config.acls && followed.get(key) === entry) entry.timer = setTimeout(update, pause);
  };
  followed.set(key, entry);
  update();
  return entry;
}

/**
 * Whether the token may write something; false until that is known. While the agent does not tell, its last answer holds.
 * @param {string} dc the datacenter in which it would be written
 * @param {string} resource `service`, `node`, `key`, `operator`, `acl` @param {string} [segment] its name
 */
export function useMayWrite(dc, resource, segment = '') {
  const key = JSON.stringify([useToken(), dc, resource, segment]);
  const [, draw] = useState(0);
  useEffect(() => {
    const entry = followed.get(key) ?? follow(key, dc, { Resource: resource, Access: 'write', Segment: segment });
    const reader = () => draw((n) => n + 1);
    entry.readers.add(reader);
    reader();
    return () => {
      entry.readers.delete(reader);
      if (entry.readers.size) return;
      clearTimeout(entry.timer);
      followed.delete(key);
    };
  }, [key]);
  return followed.get(key)?.allowed ?? false;
}

/**
 * Whether a write to the servers of a datacenter can work: the token may, they answer, and their exports allow it.
 * @param {string} dc @param {Parameters<typeof isExported>[1]} resource @param {string} [name]
 */
export function useCanWrite(dc, resource, name = '') {
  const allowed = useMayWrite(dc, resource, name);
  const { state } = useDatacenter(dc);
  const isRemote = dc !== config.datacenter;
  const exports = useRead(allowed && isRemote ? `/v1/internal/exports?${inDc(dc)}` : '', { every: REFRESH });
  if (!allowed || !state.isCurrent) return false;
  if (!isRemote) return true;
  // A token that may not read the exports has to try.
  return exports !== undefined && (!exports.data || isExported(exports.data, resource, name));
}
