/** What is around every page: the menu, whose rights are used, and whether the data is current. */

import { go, open } from '../address.js';
import { config } from '../config.js';
import { useFederation } from '../data/federation.js';
import { useOwnToken } from '../data/identity.js';
import { inDc, useRead } from '../data/live.js';
import { to } from '../route.js';
import { html, useEffect, useState } from '../ui.js';
import { Link, Since } from './words.js';

/** Pages of the menu; `of`: the pages that belong to it. */
const MENU = /** @type {const} */ ([
  { name: 'Now', of: ['now'], to: () => to.now() },
  { name: 'Datacenters', of: ['datacenters', 'datacenter'], to: () => to.datacenters() },
  { name: 'Services', of: ['services', 'service'], to: (/** @type {string} */ dc) => to.services(dc) },
  { name: 'Nodes', of: ['nodes', 'node'], to: (/** @type {string} */ dc) => to.nodes(dc) },
  { name: 'KV', of: ['keys'], to: (/** @type {string} */ dc) => to.keys(dc) },
  { name: 'Access', of: ['access'], to: (/** @type {string} */ dc) => to.access(dc) },
]);

/** Pages that show one datacenter at a time, and can show another. */
const LISTS = { services: to.services, nodes: to.nodes, keys: to.keys, access: to.access, service: to.services, node: to.nodes };

/** @type {() => void} */
let opener = () => {};
export const openSettings = () => opener();

/** Loads the settings dialog when it is first opened. @param {{changed: () => void}} props */
export function LazySettings({ changed }) {
  const [dialog, show] = useState(/** @type {any} */ (null));
  opener = () =>
    import('./settings.js').then(
      ({ Settings }) => show(html`<${Settings} changed=${changed} close=${() => show(null)} />`),
      () => alert('The settings could not be loaded from the agent. Reload the page.'),
    );
  return dialog;
}

/** @param {{route: Route, children?: any}} props */
export function Frame({ route, children }) {
  const { all, answer } = useFederation();
  const dc = route.dc && route.page !== 'datacenter' ? route.dc : config.datacenter;
  useKeys(dc);
  const list = /** @type {{[page: string]: (dc: string) => string}} */ (LISTS)[route.page];
  const names = all.map((one) => one.name);
  if (dc !== 'any' && !names.includes(dc)) names.push(dc);
  return html`
    <a class="skip" href="#page">Skip to the content</a>
    <header class="bar">
      <${Link} to=${to.now()} class="brand"><svg viewBox="0 0 32 20" aria-hidden="true"><path d="M6 14a10 10 0 0 1 20 0M1 14h30" /><circle cx="6" cy="14" r="3.5" /><circle cx="26" cy="14" r="3.5" /></svg>Causeway<//>
      <nav aria-label="Pages">${MENU.map((item) => html`<${Link} key=${item.name} to=${item.to(dc === 'any' && item.name !== 'Services' ? config.datacenter : dc)} current=${/** @type {readonly string[]} */ (item.of).includes(route.page)}>${item.name}<//>`)}</nav>
      ${list &&
      html`<select aria-label="Datacenter" value=${dc} onChange=${(/** @type {any} */ event) => open(list(event.target.value))}>
        ${list === to.services && html`<option value="any" selected=${dc === 'any'}>all datacenters</option>`}
        ${names.map((name) => html`<option key=${name} value=${name} selected=${name === dc}>${name}</option>`)}
      </select>`}
      <button type="button" class="who" onClick=${openSettings}><${Who} /></button>
    </header>
    ${answer?.status === 0 && html`<p class="note bad" role="alert">The agent does not answer${answer.asOf !== undefined && html`. The data on this page is <${Since} at=${answer.asOf} /> old`}.</p>`}
    <${Leaderless} dc=${route.dc && route.dc !== 'any' ? route.dc : config.datacenter} />
    <main id="page" tabindex="-1">${children}</main>`;
}

/** A waiting read does not notice that the leader is gone. @param {{dc: string}} props */
function Leaderless({ dc }) {
  const answer = useRead(`/v1/status/leader?${inDc(dc)}`, { every: 3000 });
  const isSilent = dc === config.datacenter && (answer?.status ?? 0) >= 500;
  if (!isSilent && (answer?.error || answer?.data !== '')) return null;
  return html`<p class="note bad" role="alert">The servers of ${dc} ${isSilent ? 'do not answer' : 'have no leader'}. Its data is not current.</p>`;
}

/** Whose rights are used. */
function Who() {
  const { answer, state } = useOwnToken();
  if (!config.acls) return 'Settings';
  if (answer?.data) return answer.data.Description || answer.data.AccessorID.slice(0, 8);
  return { known: 'Token', unknown: 'unknown token', missing: 'no token' }[state];
}

/** @param {string} dc */
function useKeys(dc) {
  useEffect(() => {
    const press = (/** @type {KeyboardEvent} */ event) => {
      const target = /** @type {HTMLElement} */ (event.target);
      if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog[open]')) return;
      if (target.matches('input, textarea, select')) {
        if (event.key === 'Escape') target.blur();
        return;
      }
      const page = MENU[Number(event.key) - 1];
      if (event.key === '/') document.querySelector('input')?.focus();
      else if (event.key === 't') openSettings();
      else if (page) go(page.to(dc === 'any' ? config.datacenter : dc));
      else return;
      event.preventDefault();
    };
    addEventListener('keydown', press);
    return () => removeEventListener('keydown', press);
  }, [dc]);
}
