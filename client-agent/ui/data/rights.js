/**
 * What the token may do in each datacenter, so that buttons which would be refused are not there.
 *
 * The question is a POST, since Consul asks it so; it changes nothing. Where an agent takes writes from some networks only, it is refused
 * elsewhere, as the buttons' own requests would be.
 */

import { config } from '../config.js';
import { isExported } from '../model/rights.js';
import { useEffect, useState } from '../ui.js';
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
 * Whether the token may write something; false until that is known. While the agent does not tell, its last answer holds.
 * @param {string} dc the datacenter in which it would be written
 * @param {string} resource `service`, `node`, `key`, `operator`, `acl` @param {string} [segment] its name
 */
export function useMayWrite(dc, resource, segment = '') {
  const asked = JSON.stringify([useToken(), dc, resource, segment]);
  const [answer, set] = useState({ asked: '', allowed: false });
  useEffect(() => {
    let here = true;
    let timer = 0;
    const update = async () => {
      let pause = REFRESH;
      try {
        const allowed = await may(dc, { Resource: resource, Access: 'write', Segment: segment });
        if (here) set({ asked, allowed });
      } catch (refusal) {
        if (!(refusal instanceof Refusal) || refusal.status !== 403) pause = RETRY;
        else if (here) set({ asked, allowed: false });
      }
      if (here && config.acls) timer = setTimeout(update, pause);
    };
    update();
    return () => {
      here = false;
      clearTimeout(timer);
    };
  }, [asked]);
  return answer.asked === asked && answer.allowed;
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
