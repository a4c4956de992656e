/** The token whose permissions apply. */

import { config } from '../config.js';
import { useState } from '../ui.js';
import { useRead } from './live.js';
import { token } from './token.js';

/** Tells a token about itself. Any valid token may ask. */
export const OWN = '/v1/acl/token/self';

/**
 * The token whose rights count: the one of this tab, or the agent's default token.
 * @returns {{answer?: Answer, state: 'known' | 'unknown' | 'missing'}} `unknown`: expired or deleted
 */
export function useOwnToken() {
  const answer = useRead(config.acls ? OWN : '', { every: 30_000 });
  if (!config.acls || (answer && answer.status !== 403)) return { answer, state: 'known' };
  return { answer, state: !token() ? 'missing' : answer ? 'unknown' : 'known' };
}

/** Whether the agent may leave something out without a word, as it does for clients without a token: others could find out what exists. */
export function useGuest() {
  const { answer, state } = useOwnToken();
  return config.denies && answer !== undefined && state === 'missing';
}

/** Tells the frame why the agent refuses to say what the token may do; empty if it says so. @type {(reason: string) => void} */
export let reportRefusal = () => {};

/** That reason, unless it is only that the token is unknown. */
export function useRefusal() {
  const [reason, setReason] = useState('');
  reportRefusal = setReason;
  return useOwnToken().state === 'unknown' ? '' : reason;
}
