/** What stands where answers are missing, old or cut: never an empty list without a word. */

import { useGuest, useOwnToken } from '../data/identity.js';
import { useStates } from '../data/state.js';
import { capital } from '../model/federation.js';
import { html, useContext } from '../ui.js';
import { openSettings } from './frame.js';
import { IsOld, Since } from './words.js';

/** Says that the token may not read something, or only a part of it, and leads to another one. @param {{what: string, part?: boolean}} props */
export function Denied({ what, part }) {
  const { state } = useOwnToken();
  const texts = {
    known: part ? 'Some results are hidden from this token.' : `This token lacks permission to read ${what}.`,
    unknown: 'The agent does not know this token: it may have expired or been deleted.',
    missing: part ? 'Some results are hidden because you use no token.' : `You need a token to read ${what}.`,
  };
  return html`<p class="note">${texts[state]} <button type="button" onClick=${openSettings}>${state === 'missing' ? 'Enter a token' : 'Use another token'}</button></p>`;
}

/**
 * Says once how old the data in its children is, if it is not current, and turns every state in it into an unknown one.
 * @param {{of: (Answer | undefined)[], dc?: string, children?: any}} props `dc`: the datacenter that has answered
 */
export function Aged({ of, dc, children }) {
  const isSaid = useContext(IsOld);
  const { all, shown } = useStates();
  const state = all.find(({ name }) => name === dc)?.state;
  const old = of.filter((answer) => answer?.data !== undefined && answer.asOf !== undefined);
  const hasOutage = state?.isCurrent === false;
  const isOld = isSaid || hasOutage || old.length > 0;
  // The servers of a datacenter without a leader answer with what they knew when the outage began.
  const asOf = Math.min(...old.map((answer) => answer?.asOf ?? Infinity), (hasOutage ? state.since : undefined) ?? Infinity);
  const reason = hasOutage ? state.text : capital(old[0]?.error ?? 'the datacenter is unreachable or has no leader');
  const isNamedByFrame = (hasOutage && dc === shown) || !all[0].state.isCurrent || all[0].state.word === 'cut off';
  return html`${isOld && !isSaid && html`<p class="note warn age">This data is ${asOf < Infinity ? html`<${Since} at=${asOf} /> old` : 'not current'}.${!isNamedByFrame && ` ${reason}.`}</p>`}
    <${IsOld.Provider} value=${isOld}>${children}<//>`;
}

/**
 * Shows its children once there is something to show, with what is to be said of it.
 * @param {{of: (Answer | undefined)[], dc?: string, what: string, empty?: boolean, none?: any, selected?: boolean, children?: any}} props
 *   `dc`: the datacenter that has answered; `what` is read; `empty`: there is nothing; `none` says so;
 *   `selected`: some of `what` are asked for, so a token that is shown none may still see others
 */
export function Answers({ of, dc, what, empty, none, selected, children }) {
  const guest = useGuest();
  const refused = of.find((answer) => answer && answer.data === undefined);
  if (refused) {
    if (refused.status === 403) return html`<${Denied} what=${what} />`;
    return html`<p class="note bad" role="alert">Cannot read ${what}: ${refused.error}</p>`;
  }
  if (of.some((answer) => !answer)) return html`<p class="note waiting">Reading ${what} …</p>`;
  const filtered = of.some((answer) => answer?.filtered || (guest && empty));
  const hidden = filtered && empty && !selected;
  return html`<${Aged} of=${of} dc=${dc}>
    ${filtered && html`<${Denied} what=${what} part=${!hidden} />`}
    ${hidden ? '' : empty ? html`<p class="note">${none ?? `There are no ${what}.`}</p>` : children}
  <//>`;
}

/** Offers to ask the datacenters of a large federation, which are not asked unless somebody wants it. @param {{askAll?: () => void}} props */
export const Unasked = ({ askAll }) =>
  askAll && html`<p class="note">The other datacenters were not asked for their findings, because that opens a link to each. <button type="button" onClick=${askAll}>Ask them</button></p>`;
