/** Small pieces of text that all pages use. */

import { config } from '../config.js';
import { WORDS } from '../model/health.js';
import { span } from '../model/time.js';
import { createContext, html, useContext, useEffect, useState } from '../ui.js';

/** A shape for each state, since not everybody sees colours. */
export const SHAPES = {
  good: 'M4.5 8.2l2.4 2.4 4.6-5',
  warn: 'M8 4.6v4.2M8 11.2v.2',
  bad: 'M5.3 5.3l5.4 5.4M10.7 5.3l-5.4 5.4',
  off: 'M6.4 5v6M9.6 5v6',
  none: 'M6.4 6.2a1.7 1.7 0 1 1 2.3 1.9c-.5.2-.7.5-.7 1M8 11.2v.2',
};
/** What happened, and is neither good nor bad. */
const EVENT = 'M7.3 8a.7.7 0 1 0 1.4 0 .7.7 0 1 0-1.4 0';

/** Whether the data in this part of the page is old. `Aged` of `answers.js` sets it. */
export const IsOld = createContext(false);

/**
 * A state, or an event, as a sign; its word is there for those who hear the page. In old data, every state is unknown.
 * @param {{tone: Tone, word?: string, event?: boolean}} props
 */
export function Sign({ tone: given, word: said = WORDS[given], event }) {
  const isUnknown = useContext(IsOld) && !event && given !== 'none';
  const [tone, word] = isUnknown ? /** @type {const} */ (['none', `unknown, was ${said}`]) : [given, said];
  return html`<span class="sign ${tone}" title=${word}>
    <svg viewBox="0 0 16 16" aria-hidden="true"><circle cx="8" cy="8" r="7.5" /><path d=${event ? EVENT : SHAPES[tone]} /></svg>
    <span class="heard">${word}</span>
  </span>`;
}

/** One clock for all times on the page. @type {Set<() => void>} */
const clocks = new Set();
setInterval(() => clocks.forEach((tick) => tick()), 1000);

/** The time since then, which goes on. @param {{at: number | undefined, skew?: number}} props `at` by the agent's clock, that is `skew` ahead */
export function Since({ at, skew = 0 }) {
  const text = () => (at === undefined ? '' : span(Math.max(0, Date.now() + skew - at)));
  const [shown, show] = useState(text());
  useEffect(() => {
    const tick = () => show(text());
    tick();
    clocks.add(tick);
    return () => clocks.delete(tick);
  }, [at, skew]);
  if (at === undefined) return null;
  return html`<time datetime=${new Date(at).toISOString()} title=${new Date(at - skew).toLocaleString()}>${shown}</time>`;
}

/** A link to a page of the web interface. @param {{to: string, children?: any, class?: string, title?: string, current?: boolean}} props */
export function Link({ to, children, class: className, title, current }) {
  return html`<a href=${config.root + to} class=${className} title=${title} aria-current=${current ? 'page' : undefined}>${children}</a>`;
}

/**
 * The first items of a list, so that what is below it is seen, and a button for the others.
 * @template T @param {T[]} all @param {number} most
 * @returns {[T[], any]}
 */
export function useFirst(all, most) {
  const [whole, show] = useState(false);
  if (whole || all.length <= most + 1) return [all, null];
  return [all.slice(0, most), html`<button type="button" class="more" onClick=${() => show(true)}>Show ${all.length - most} more</button>`];
}

/** Sets what stands between backticks as code. @param {string} text */
export const withCode = (text) => text.split('`').map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));

/** The state of a datacenter in a word, with its age. @param {{state: State}} props */
export const StateWord = ({ state: { tone, word, since } }) => html`<span class=${tone}>${word}${since !== undefined && html` for <${Since} at=${since} />`}</span>`;
