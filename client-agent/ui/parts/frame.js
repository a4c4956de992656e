/** What is around every page: the menu, whose rights are used, and whether the data is current. */

import { go, notice, open } from '../address.js';
import { config } from '../config.js';
import { hasDraft } from '../data/drafts.js';
import { useOwnToken, useRefusal } from '../data/identity.js';
import { States, useEvidence } from '../data/state.js';
import { UNLISTED } from '../model/state.js';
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

/** Loads the settings dialog when it is first opened. */
export function LazySettings() {
  const [dialog, show] = useState(/** @type {any} */ (null));
  opener = () =>
    import('./settings.js').then(
      ({ Settings }) => show(html`<${Settings} close=${() => show(null)} />`),
      () => alert('The settings could not be loaded from the agent. Reload the page.'),
    );
  return dialog;
}

/** @param {{route: Route, children?: any}} props */
export function Frame({ route, children }) {
  const shown = route.dc && route.dc !== 'any' ? route.dc : config.datacenter;
  const states = useEvidence(shown);
  const dc = route.dc && route.page !== 'datacenter' ? route.dc : config.datacenter;
  useKeys(dc);
  const refusal = useRefusal();
  const list = /** @type {{[page: string]: (dc: string) => string}} */ (LISTS)[route.page];
  // The search and the filters of a list also apply in the next datacenter.
  const query = route.name ? '' : location.search;
  const names = states.all.map((one) => one.name);
  if (dc !== 'any' && !names.includes(dc)) names.push(dc);
  return html`
    <a class="skip" href="#page">Skip to the content</a>
    <header class="bar">
      <${Link} to=${to.now()} class="brand"><svg viewBox="0 0 32 20" aria-hidden="true"><path d="M6 14a10 10 0 0 1 20 0M1 14h30" /><circle cx="6" cy="14" r="3.5" /><circle cx="26" cy="14" r="3.5" /></svg>Causeway<//>
      <nav aria-label="Pages">${MENU.map((item) => html`<${Link} key=${item.name} to=${item.to(dc === 'any' && item.name !== 'Services' ? config.datacenter : dc)} current=${/** @type {readonly string[]} */ (item.of).includes(route.page)}>${item.name}<//>`)}</nav>
      ${list &&
      html`<select aria-label="Datacenter" value=${dc} onChange=${(/** @type {any} */ event) => open(list(event.target.value) + query)}>
        ${list === to.services && html`<option value="any" selected=${dc === 'any'}>all datacenters</option>`}
        ${names.map((name) => html`<option key=${name} value=${name} selected=${name === dc}>${name}</option>`)}
      </select>`}
      <button type="button" class="who" onClick=${openSettings}><${Who} /></button>
    </header>
    <${Outage} states=${states} dc=${shown} />
    ${refusal && html`<p class="note warn">Nothing can be changed from this page: ${refusal}</p>`}
    ${notice() && html`<p class="note" role="status">${notice()}</p>`}
    <main id="page" tabindex="-1"><${States.Provider} value=${states}>${children}<//></main>`;
}

/** The outage that makes this page doubtful: that of its datacenter, or else of the agent's own. @param {{states: States, dc: string}} props */
function Outage({ states: { all, verdict }, dc }) {
  const shown = all.find(({ name }) => name === dc);
  const { state } = shown?.state.isCurrent === false ? shown : all[0];
  const isCutOff = all[0].state.word === 'cut off';
  if (state.isCurrent && !isCutOff) return null;
  const isUnlisted = verdict?.data?.some((/** @type {Verdict} */ entry) => entry.Datacenter === UNLISTED && entry.State === 'unavailable');
  return html`<p class="note bad" role="alert">${state.text}${state.since !== undefined && html` (for <${Since} at=${state.since} />)`}.
    ${state.isCurrent ? ' The other datacenters are not known.' : ' Its data is not current.'}${isUnlisted && ' Other datacenters may be missing from this page.'}</p>`;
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
        // The editor keeps the focus, so that the next keys are no shortcuts.
        if (event.key === 'Escape' && !target.matches('textarea, [type=search]')) target.blur();
        return;
      }
      if (hasDraft()) return;
      const page = MENU[Number(event.key) - 1];
      if (event.key === '/') /** @type {HTMLElement | null} */ (document.querySelector('[type=search]'))?.focus();
      else if (event.key === 't') openSettings();
      else if (page) go(page.to(dc === 'any' ? config.datacenter : dc));
      else return;
      event.preventDefault();
    };
    addEventListener('keydown', press);
    return () => removeEventListener('keydown', press);
  }, [dc]);
}
