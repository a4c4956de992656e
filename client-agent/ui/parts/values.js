/** Values in lists and details: texts to copy, addresses, tags and counts. */

import { WORDS } from '../model/health.js';
import { html, useRef, useState } from '../ui.js';

/** Puts a text on the clipboard. Without TLS, browsers give pages no clipboard: then the text is selected and copied as by hand. */
async function copy(/** @type {string} */ text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const field = document.createElement('textarea');
  field.value = text;
  document.body.append(field);
  field.select();
  document.execCommand('copy');
  field.remove();
}

/** A text to take along. @param {{text: string, label?: string}} props */
export function Copy({ text, label }) {
  const [done, setDone] = useState(false);
  const timer = useRef(0);
  const take = async () => {
    await copy(text);
    setDone(true);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => setDone(false), 1500);
  };
  return html`<span class="copy">
    ${label === undefined && html`<code>${text.split(' ').map((word, i) => html`${i > 0 && ' '}<span>${word}</span>`)}</code>`}
    <button type="button" class="quiet" onClick=${take} aria-label=${label === undefined ? `Copy ${text}` : undefined}>${done ? 'copied' : (label ?? 'copy')}</button>
  </span>`;
}

/** Where an instance listens. @param {string} address @param {number} port 0: none */
export const endpoint = (address, port) => (port ? `${address.includes(':') ? `[${address}]` : address}:${port}` : address);

/** Tags or other short texts. @param {{all: string[] | null | undefined}} props */
export const Tags = ({ all }) => (all ?? []).map((tag) => html`<span class="tag" key=${tag}>${tag}</span>`);

/**
 * Labelled counts by state, those that are none left out. The critical ones are red only in an outage.
 * @param {{good?: number, warn?: number, bad?: number, off?: number, outage?: boolean}} props
 */
export function Counts(props) {
  const shown = /** @type {const} */ (['bad', 'warn', 'off', 'good']).filter((tone) => props[tone]);
  return html`<span class="counts ${props.outage ? '' : 'degraded'}">
    ${shown.map((tone) => html`<span key=${tone} class=${tone}>${props[tone]} ${WORDS[tone]} </span>`)}
  </span>`;
}

/** The instances of a datacenter. @param {{catalog: NonNullable<Datacenter['catalog']>}} props */
export const Instances = ({ catalog }) => html`<${Counts} bad=${catalog.critical} warn=${catalog.warning} off=${catalog.maintenance} good=${catalog.passing} />`;
