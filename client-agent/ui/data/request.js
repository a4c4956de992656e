/** Single requests: writes, and reads that somebody asked for by a button. */

import { token } from './token.js';

/** The agent refused, or did not answer (status 0). */
export class Refusal extends Error {
  /** @param {number} status @param {string} text */
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/**
 * @param {'GET' | 'PUT' | 'POST' | 'DELETE'} method
 * @param {string} path of the API
 * @param {string | Uint8Array | object} [body] objects go as JSON
 * @param {string} [secret] token to send; the one in use if it is not given
 * @returns {Promise<any>} JSON, or text
 */
export async function request(method, path, body, secret = token()) {
  const raw = body === undefined || typeof body === 'string' || body instanceof Uint8Array;
  let response;
  try {
    response = await fetch(path, {
      method,
      body: /** @type {BodyInit | undefined} */ (raw ? body : JSON.stringify(body)),
      headers: secret ? { 'X-Consul-Token': secret } : {},
      signal: AbortSignal.timeout(60_000),
      cache: 'no-store',
    });
  } catch {
    const unknown = method === 'GET' ? '' : ' The change may have been made, so check before you repeat it.';
    throw new Refusal(0, `The agent does not answer.${unknown}`);
  }
  const text = await response.text();
  if (!response.ok) throw new Refusal(response.status, text.trim() || `${response.status} ${response.statusText}`);
  return response.headers.get('Content-Type')?.includes('json') ? JSON.parse(text) : text;
}
