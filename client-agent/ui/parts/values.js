/** Values in lists and details: texts to copy, addresses, tags and counts. */

import { WORDS } from '../model/health.js';
import { html, useRef, useState } from '../ui.js';

/** Puts a text on the clipboard, and says whether that has worked. Without TLS, browsers give pages only the command that a key would give. */
async function copy(/** @type {string} */ text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text).then(() => true, () => false);
  let isCopied = false;
  const fill = (/** @type {ClipboardEvent} */ event) => {
    event.preventDefault();
    event.clipboardData?.setData('text/plain', text);
    isCopied = true;
  };
  document.addEventListener('copy', fill);
  document.execCommand('copy');
  document.removeEventListener('copy', fill);
  return isCopied;
}

/** A text to take along. @param {{text: string, label?: string}} props */
export function Copy({ text, label }) {
  const [result, setResult] = useState('');
  const timer = useRef(0);
  const take = async () => {
    clearTimeout(timer.current);
    if (!(await copy(text))) return setResult('the browser refuses to copy: select the text');
    setResult('copied');
    timer.current = setTimeout(() => setResult(''), 1500);
  };
  return html`<span class="copy">
    ${label === undefined && html`<code>${text.split(' ').map((word, i) => html`${i > 0 && ' '}<span>${word}</span>`)}</code>`}
    <button type="button" class="quiet" onClick=${take} aria-label=${label === undefined ? `Copy ${text}` : undefined}>${result || (label ?? 'copy')}</button>
  </span>`;
}

/** Where an instance listens. @param {string} address @param {number} port 0: none */
export const endpoint = (address, port) => (port ? `${address.includes(':') ? `[${address}]` : address}:${port}` : address);

/** Tags or other short texts. @param {{all: string[] | null | undefined}} props */
export const Tags = ({ all }) => (all ?? []).map((tag) => html`<span class="tag" key=${tag}>${tag}</span>`);

/**
 * Labelled counts by state, those that are none left out. The critical ones are red only in an outage.
 * @param {{good?: number, warn?: number, bad?: number, off?: number, none?: number, outage?: boolean}} props
 */
export function Counts(props) {
  const shown = /** @type {const} */ (['bad', 'warn', 'off', 'none', 'good']).filter((tone) => props[tone]);
  return html`<span class="counts ${props.outage ? '' : 'degraded'}">
    ${shown.map((tone) => html`<span key=${tone} class=${tone}>${props[tone]} ${WORDS[tone]} </span>`)}
  </span>`;
}

/** The instances of a datacenter. @param {{dc: Datacenter}} props */
export function Instances({ dc: { catalog, state, isLinkKnown } }) {
  if (!catalog) return html`<span class="dim">unknown</span>`;
  // The numbers come from a gateway, which also tells those of its own datacenter.
  if (!state.isCurrent || !isLinkKnown) return html`<span class="dim">unknown, were ${catalog.instances}</span>`;
  return html`<${Counts} bad=${catalog.critical} warn=${catalog.warning} off=${catalog.maintenance} good=${catalog.passing} />`;
}
