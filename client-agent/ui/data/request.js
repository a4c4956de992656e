/** Single requests: writes, and reads that somebody asked for by a button. */

import { parse, stringify } from '../model/json.js';
import { token } from './token.js';

/** The agent refused, or did not answer (status 0). */
export class Refusal extends Error {
  /** @param {number} status @param {string} text */
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/** The text of anything that was thrown. @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * @param {'GET' | 'PUT' | 'POST' | 'DELETE'} method
 * @param {string} path of the API
 * @param {string | Uint8Array | object} [body] objects go as JSON
 * @param {string} [secret] token to send; the one in use if it is not given
 * @returns {Promise<{data: any, status: number, filtered: boolean}>} `data`: JSON, or text
 */
export async function exchange(method, path, body, secret = token()) {
  const raw = body === undefined || typeof body === 'string' || body instanceof Uint8Array;
  const headers = new Headers(secret ? { 'X-Consul-Token': secret } : {});
  // Behind a proxy, the agent accepts a POST only with a type that no other site could send.
  if (!raw) headers.set('Content-Type', 'application/json');
  let response;
  let text;
  try {
    response = await fetch(path, { method, body: /** @type {BodyInit | undefined} */ (raw ? body : stringify(body)), headers, signal: AbortSignal.timeout(60_000), cache: 'no-store' });
    text = await response.text();
    // The agent sends no HTML, so that is the page of a proxy which does not reach it.
    if (response.status >= 500 && response.headers.get('Content-Type')?.includes('html')) throw new Error();
  } catch {
    const unknown = method === 'PUT' || method === 'DELETE' ? ' The change may have been made, so check before you repeat it.' : '';
    throw new Refusal(0, `The agent does not answer.${unknown}`);
  }
  if (!response.ok) throw new Refusal(response.status, text.trim() || `${response.status} ${response.statusText}`);
  const data = response.headers.get('Content-Type')?.includes('json') ? parse(text) : text;
  return { data, status: response.status, filtered: response.headers.get('X-Consul-Results-Filtered-By-ACLs') === 'true' };
}

/** The body of the response alone. @param {Parameters<typeof exchange>} parts @returns {Promise<any>} */
export const request = async (...parts) => (await exchange(...parts)).data;
