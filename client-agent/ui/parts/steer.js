/** Dialogs that start and end a drain. Like `causeway federation drain`, they write to every datacenter. */

import { DRAINS } from '../data/drains.js';
import { inDc, wrote } from '../data/live.js';
import { request } from '../data/request.js';
import { subject } from '../model/drains.js';
import { count } from '../model/federation.js';
import { html, useState } from '../ui.js';
import { Act, Dialog, Field } from './dialog.js';
import { Sign } from './words.js';

/** @typedef {{tone: 'none' | 'good' | 'warn', text: string}} Outcome */

/**
 * Sends one change to every datacenter, and shows each outcome as it arrives.
 * @param {{title: string, button: string, all: Datacenter[], send: (dc: string) => Promise<string>, close: () => void, children?: any}} props
 *   `send` returns the result in words
 */
function Everywhere({ title, button, all, send, close, children }) {
  const [outcomes, set] = useState(/** @type {Map<string, Outcome>} */ (new Map()));
  const act = async () => {
    // A browser has few connections to the agent, and a request for an unreachable datacenter holds one for seconds.
    const names = all.filter((dc) => !dc.left).sort((a, b) => Number(b.reachable) - Number(a.reachable)).map((dc) => dc.name);
    set(new Map(names.map((name) => [name, { tone: 'none', text: 'has not answered yet' }])));
    await Promise.all(names.map(async (name) => {
      /** @type {Outcome} */
      const outcome = await send(name).then((text) => ({ tone: 'good', text }), (error) => ({ tone: 'warn', text: `failed: ${error.message}` }));
      set((before) => new Map(before).set(name, outcome));
      if (outcome.tone === 'good') wrote();
    }));
  };
  const having = (/** @type {Outcome['tone']} */ tone) => [...outcomes.values()].filter((outcome) => outcome.tone === tone).length;
  const done = outcomes.size > 0 && having('good') === outcomes.size;
  const failed = having('none') ? 0 : having('warn');
  return html`<${Dialog} title=${title} close=${close}>
    ${!done && children}
    <div role="status">
      <ul class="causes outcomes">${[...outcomes].map(([name, { tone, text }]) => html`<li key=${name}><${Sign} tone=${tone} word=${{ none: 'waiting', good: 'done', warn: 'failed' }[tone]} /><p><b>${name}</b> ${text}</p></li>`)}</ul>
      ${failed > 0 && html`<p class="note warn">${failed} of ${count(outcomes.size, 'datacenter')} failed. Remove the cause, and try again.</p>`}
      ${all.length === 1 && html`<p class="note warn">This agent knows no other datacenter now, so only the list of ${all[0].name} changes.</p>`}
    </div>
    <footer>${!done && html`<${Act} class="first" act=${act}>${failed ? 'Try again' : button}<//>`}<button type="button" onClick=${close}>${outcomes.size ? 'Close' : 'Cancel'}</button></footer>
  <//>`;
}

/** Durations that are offered. The servers accept 72 hours at most. */
const DURATIONS = { '15m': '15 minutes', '30m': '30 minutes', '1h': '1 hour', '2h': '2 hours', '4h': '4 hours', '8h': '8 hours', '24h': '24 hours', '72h': '72 hours' };
/** Percentages of the lookups that can stay. */
const KEPT = [0, 1, 5, 10, 25, 50, 75];

/** @param {{dc: string, all: Datacenter[], close: () => void}} props */
export function StartDrain({ dc, all, close }) {
  const [duration, setDuration] = useState('1h');
  const [reason, setReason] = useState('');
  const [typed, setService] = useState('');
  const [keep, setKeep] = useState('0');
  const service = typed.trim() === '*' ? '' : typed.trim();
  const send = async (/** @type {string} */ name) => {
    await request('PUT', `${DRAINS}?${inDc(name)}`, { Datacenter: dc, Service: service, Reason: reason, KeepPercent: Number(keep), Duration: duration });
    return `avoids ${subject({ dc, service })} for ${duration}`;
  };
  return html`<${Everywhere} title=${`Drain ${dc}`} button="Start the drain" all=${all} send=${send} close=${close}>
    <p>Lookups move to other datacenters for each service that has a failover rule and a healthy instance there. Open connections and names that include ${dc} stay.</p>
    <${Field} label="Reason" name="reason" value=${reason} set=${setReason} />
    <${Field} label="Service" name="service" placeholder="all services" value=${typed} set=${setService} />
    <div class="pair">
      <${Field} label="Duration" name="duration" options=${Object.entries(DURATIONS)} value=${duration} set=${setDuration} />
      <${Field} label=${`Lookups that stay in ${dc}`} name="keep" options=${KEPT.map((part) => [String(part), part ? `${part}%` : 'none'])} value=${keep} set=${setKeep} />
    </div>
  <//>`;
}

/** @param {{drain: Drain, all: Datacenter[], close: () => void}} props */
export function EndDrain({ drain, all, close }) {
  const send = async (/** @type {string} */ name) => {
    const existed = await request('DELETE', `${DRAINS}?${inDc(name)}&drained=${encodeURIComponent(drain.dc)}&service=${encodeURIComponent(drain.service)}`);
    return existed ? `uses ${subject(drain)} again` : 'had no such drain';
  };
  return html`<${Everywhere} title=${`End the drain of ${subject(drain)}`} button="End the drain" all=${all} send=${send} close=${close}>
    <p>Lookups return to ${drain.dc} at once.</p>
  <//>`;
}
