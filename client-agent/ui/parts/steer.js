/** Dialogs that start and end a drain. Like `causeway federation drain`, they write to every datacenter. */

import { DRAINS, useForecasts } from '../data/drains.js';
import { inDc, wrote } from '../data/live.js';
import { exchange } from '../data/request.js';
import { drainProblem, fieldsOf, subject } from '../model/drains.js';
import { count } from '../model/federation.js';
import { html, useEffect, useLayoutEffect, useRef, useState } from '../ui.js';
import { Act, Dialog, Field } from './dialog.js';
import { Forecast } from './forecast.js';
import { Sign } from './words.js';

/** @typedef {{tone: 'none' | 'good' | 'warn', text: string}} Outcome */

/**
 * Sends one change to every datacenter, and shows each outcome as it arrives.
 * @param {{title: string, button: string, all: Datacenter[], send: (dc: string) => Promise<string>, close: () => void, children?: any,
 *   disabled?: boolean, hasDraft?: boolean, below?: (isDone: boolean) => any}} props
 *   `send` returns the result in words; `below` is shown before and after it
 */
function Everywhere({ title, button, all, send, close, children, disabled, hasDraft, below }) {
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
  const closer = useRef(/** @type {HTMLElement | null} */ (null));
  // The button that had the focus is gone.
  useLayoutEffect(() => (done ? closer.current?.focus() : undefined), [done]);
  return html`<${Dialog} title=${title} hasDraft=${hasDraft && !outcomes.size} close=${close}>
    ${!done && children}
    <div role="status">
      <ul class="causes outcomes">${[...outcomes].map(([name, { tone, text }]) => html`<li key=${name}><${Sign} tone=${tone} word=${{ none: 'waiting', good: 'done', warn: 'failed' }[tone]} /><p><b>${name}</b> ${text}</p></li>`)}</ul>
      ${failed > 0 && html`<p class="note warn">${failed} of ${count(outcomes.size, 'datacenter')} failed. Remove the cause, and try again.</p>`}
      ${all.length === 1 && html`<p class="note warn">This agent knows no other datacenter now, so only the list of ${all[0].name} changes.</p>`}
    </div>
    ${below?.(done)}
    <footer>${!done && html`<${Act} class="first" act=${act} disabled=${disabled}>${failed ? 'Try again' : button}<//>`}<button ref=${closer} type="button" onClick=${close}>${outcomes.size ? 'Close' : 'Cancel'}</button></footer>
  <//>`;
}

/** What a datacenter adds to its answer if it has stored nothing. @param {number} status */
const caveat = (status) => (status === 202 ? ', but has no leader, and so forgets it if all its servers restart' : '');

/** Milliseconds without a keystroke after which the forecast for a typed service is read. */
const TYPING = 300;

/**
 * @param {{dc: string, drain?: Drain, drains: Drain[], all: Datacenter[], close: () => void}} props
 *   `drain`: the one to change; `drains`: all that run in this datacenter
 */
export function StartDrain({ dc, drain, drains, all, close }) {
  const [typed, setService] = useState(drain?.service ?? '');
  const service = typed.trim() === '*' ? '' : typed.trim().toLowerCase();
  // A running drain fills the fields that were not edited. They keep its values if it ends meanwhile.
  const running = useRef(/** @type {Map<string, ReturnType<typeof fieldsOf>>} */ (new Map())).current;
  for (const one of drains) if (!running.has(one.service)) running.set(one.service, fieldsOf(one, Date.now()));
  const [edits, edit] = useState({});
  const fields = { ...(running.get(service) ?? fieldsOf(undefined, 0)), ...edits };
  const field = (/** @type {keyof typeof fields} */ name) => ({ name, value: fields[name], set: (/** @type {string} */ value) => edit({ ...edits, [name]: value }) });
  const [duration, keep] = [fields.duration.replaceAll(' ', ''), fields.keep.replace('%', '').trim() || '0'];
  const problem = drainProblem({ duration, keep });

  const [settled, settle] = useState(service);
  useEffect(() => {
    const timer = setTimeout(() => settle(service), TYPING);
    return () => clearTimeout(timer);
  }, [service]);
  const forecast = useForecasts([{ dc, service: settled }]).get(subject({ dc, service }));

  const send = async (/** @type {string} */ name) => {
    const { status } = await exchange('PUT', `${DRAINS}?${inDc(name)}`, { Datacenter: dc, Service: service, Reason: fields.reason, KeepPercent: Number(keep), Duration: duration });
    return `avoids ${subject({ dc, service })} for ${duration}${caveat(status)}`;
  };
  const verb = running.has(service) ? 'Change the drain' : 'Start the drain';
  return html`<${Everywhere} title=${`Drain ${dc}`} button=${forecast?.data?.MovesNothing ? `${verb} anyway` : verb} all=${all} send=${send} close=${close}
    disabled=${Boolean(problem)} hasDraft=${'reason' in edits} below=${(/** @type {boolean} */ isDone) => html`<${Forecast} answer=${forecast} hasBegun=${isDone} />`}>
    <p>Open connections, and names that include ${dc}, stay.${running.has(service) && ` ${subject({ dc, service })} is drained already, and these values replace those of that drain.`}</p>
    <${Field} label="Reason" ...${field('reason')} />
    <${Field} label="Service" name="service" placeholder="all services" value=${typed} set=${setService} />
    <div class="pair">
      <${Field} label="Duration from now" placeholder="such as 5m or 1h30m" ...${field('duration')} />
      <${Field} label=${`Lookups that stay in ${dc}, in %`} ...${field('keep')} />
    </div>
    ${problem && html`<p class="note warn">${problem}</p>`}
  <//>`;
}

/** @param {{drain: Drain, all: Datacenter[], close: () => void}} props */
export function EndDrain({ drain, all, close }) {
  const send = async (/** @type {string} */ name) => {
    const { data: existed, status } = await exchange('DELETE', `${DRAINS}?${inDc(name)}&drained=${encodeURIComponent(drain.dc)}&service=${encodeURIComponent(drain.service)}`);
    return existed ? `uses ${subject(drain)} again${caveat(status)}` : 'had no such drain';
  };
  return html`<${Everywhere} title=${`End the drain of ${subject(drain)}`} button="End the drain" all=${all} send=${send} close=${close}>
    <p>The lookups of ${drain.dc} itself return at once, and those that fail over to it return after the rule’s <code>Hysteresis</code>.</p>
  <//>`;
}
