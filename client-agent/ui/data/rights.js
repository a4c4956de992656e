/**
 * What the token may do, so that buttons which would be refused are not there.
 *
 * The question is a POST, since Consul asks it so; it changes nothing. Where an agent takes writes from some networks only, it is refused
 * elsewhere, as the buttons' own requests would be.
 */

import { config } from '../config.js';
import { useEffect, useState } from '../ui.js';
import { Refusal, request } from './request.js';
import { token } from './token.js';

/** @typedef {{Resource: string, Access: string, Segment?: string}} Question */

/** Questions of one request at most. */
const BATCH = 64;

/** @type {Map<string, Promise<boolean>>} */
const known = new Map();
/** @type {{question: Question, answer: (allowed: boolean) => void}[]} */
let open = [];

async function ask() {
  const batch = open.splice(0, BATCH);
  if (open.length) queueMicrotask(ask);
  /** @type {{Allow: boolean}[] | boolean} */
  let answers;
  try {
    answers = await request('POST', '/v1/internal/acl/authorize', batch.map(({ question }) => question));
  } catch (refusal) {
    // 401: there is no access control.
    answers = refusal instanceof Refusal && refusal.status === 401;
  }
  batch.forEach(({ answer }, i) => answer(typeof answers === 'boolean' ? answers : answers[i]?.Allow === true));
}

/** @param {Question} question @returns {Promise<boolean>} */
export function may(question) {
  if (!config.acls) return Promise.resolve(true);
  const key = `${token()}\n${JSON.stringify(question)}`;
  const before = known.get(key);
  if (before) return before;
  const answer = new Promise((/** @type {(allowed: boolean) => void} */ answer) => {
    if (!open.length) queueMicrotask(ask);
    open.push({ question, answer });
  });
  known.set(key, answer);
  // Policies change.
  setTimeout(() => known.delete(key), 30_000);
  return answer;
}

/**
 * Whether the token may write something; false until that is known.
 * @param {string} dc the datacenter in which it would be written
 * @param {string} resource `service`, `node`, `key`, `operator`, `acl` @param {string} [segment] its name
 */
export function useMayWrite(dc, resource, segment = '') {
  const [allowed, set] = useState(false);
  useEffect(() => {
    let here = true;
    set(false);
    may({ Resource: resource, Access: 'write', Segment: segment }).then((answer) => here && set(answer));
    return () => {
      here = false;
    };
  }, [dc, resource, segment, token()]);
  return allowed;
}
