/** Access control: tokens, policies, roles, auth methods, and what the token in use may do. */

import { config } from '../config.js';
import { useOwnToken } from '../data/identity.js';
import { inDc, useRead, useWrites } from '../data/live.js';
import { may, useMayWrite } from '../data/rights.js';
import { Answers, Denied } from '../parts/answers.js';
import { NewPolicy, NewToken } from '../parts/create.js';
import { Act, enter } from '../parts/dialog.js';
import { Search, Table, useSearch } from '../parts/table.js';
import { Copy, Tags } from '../parts/values.js';
import { Link } from '../parts/words.js';
import { byName } from '../model/order.js';
import { KINDS, to } from '../route.js';
import { html, useMemo, useState } from '../ui.js';

const NAMES = { tokens: 'Tokens', policies: 'Policies', roles: 'Roles', 'auth-methods': 'Auth methods' };
const ONE = { tokens: 'token', policies: 'policy', roles: 'role', 'auth-methods': 'auth-method' };
/** @type {{[kind: string]: typeof NewToken | undefined}} */
const CREATE = { tokens: NewToken, policies: NewPolicy };

/** What identifies an item in an address. @param {any} item */
const idOf = (item) => item.AccessorID ?? item.ID ?? item.Name;
/** @param {any[] | undefined} links @param {string} [name] */
const names = (links, name = 'Name') => (links ?? []).map((link) => link[name]);
/** What a token or a role gets its rights from. @param {any} item */
const sources = (item) => [
  ...names(item.Policies),
  ...names(item.Roles).map((name) => `role ${name}`),
  ...names(item.ServiceIdentities, 'ServiceName').map((name) => `service ${name}`),
  ...names(item.NodeIdentities, 'NodeName').map((name) => `node ${name}`),
  ...names(item.TemplatedPolicies, 'TemplateName'),
];

/** @param {{dc: string, kind: keyof typeof NAMES, name?: string}} props */
export function Access({ dc, kind, name }) {
  const query = `?${inDc(dc)}`;
  const answer = useRead(`/v1/acl/${kind}${query}`, { every: 10_000, version: useWrites() });
  const Create = useMayWrite(dc, 'acl') && CREATE[kind];
  const [creating, create] = useState(false);
  const own = useOwnToken();
  const off = answer?.status === 401;
  if (off) {
    return html`<h1 tabindex="-1">Access</h1>
      <p class="note">Access control is off: anyone who can reach an agent can read and change everything.</p>
      <p>To enable it, add <code>acl { enabled = true, default_policy = "deny" }</code> to the configuration of the servers and then of the agents. Then run <${Copy} text="causeway acl bootstrap" /></p>`;
  }
  return html`
    <header class="head"><h1 tabindex="-1">Access</h1>
      <nav class="choices" aria-label="Kinds">${KINDS.map((one) => html`<${Link} key=${one} to=${to.access(dc, one)} current=${one === kind}>${/** @type {any} */ (NAMES)[one]}<//>`)}</nav>
      ${Create && html`<p class="acts"><button type="button" class="first" onClick=${() => create(true)}>New ${ONE[kind]}</button></p>`}</header>
    ${creating && Create && html`<${Create} dc=${dc} close=${() => create(false)} />`}
    <section class="panel"><h2>Your token</h2>
      <${Own} ...${own} />
      <${Rights} /></section>
    ${name ? html`<${Item} dc=${dc} kind=${kind} name=${name} />` : html`<${Items} dc=${dc} kind=${kind} answer=${answer} />`}`;
}

/** @param {ReturnType<typeof useOwnToken>} props */
function Own({ answer, state }) {
  const token = answer?.data;
  if (!config.acls) return html`<p>Access control is off at this agent.</p>`;
  if (state === 'missing') return html`<p>You use no token, so the anonymous permissions apply.</p>`;
  if (state === 'unknown') return html`<${Denied} what="anything" />`;
  return html`<p>${token ? html`<b>${token.Description || token.AccessorID}</b> <${Tags} all=${sources(token)} />` : (answer?.error ?? '…')}
    ${token?.ExpirationTime && html` <span class="dim">until ${new Date(token.ExpirationTime).toLocaleString()}</span>`}</p>`;
}

/** @param {{dc: string, kind: keyof typeof NAMES, answer?: Answer}} props */
function Items({ dc, kind, answer }) {
  /** @type {any[]} */
  const all = useMemo(() => [...(answer?.data ?? [])].sort((a, b) => byName(title(a), title(b))), [answer?.id]);
  const found = useSearch(all, (item) => [idOf(item), item.Name, item.Description, ...sources(item)].join(' '));
  /** @type {Column<any>[]} */
  const columns = [
    { name: 'Name', class: 'main', sort: title, cell: (item) => html`<${Link} to=${to.access(dc, kind, idOf(item))} title=${title(item)}>${title(item)}<//>` },
    // The description of a token is its name.
    ...(kind === 'tokens' ? [] : [{ name: 'Description', class: 'wide', cell: (/** @type {any} */ item) => html`<span class="dim">${item.Description}</span>` }]),
    { name: kind === 'policies' ? 'Datacenters' : kind === 'auth-methods' ? 'Type' : 'Permissions', cell: (item) => html`<${Tags} all=${item.Type ? [item.Type] : kind === 'policies' ? item.Datacenters : sources(item)} />` },
  ];
  return html`<${Search} label=${`Search ${NAMES[kind].toLowerCase()}`} shown=${found.length} all=${all.length} units=${[ONE[kind].replace('-', ' '), NAMES[kind].toLowerCase()]} />
    <${Answers} of=${[answer]} what=${NAMES[kind].toLowerCase()} empty=${!all.length}>
      <${Table} label=${NAMES[kind]} columns=${columns} rows=${found} id=${idOf} />
    <//>`;
}

/** @param {any} item */
const title = (item) => item.Name || item.Description || item.AccessorID;

/** @param {{dc: string, kind: keyof typeof NAMES, name: string}} props */
function Item({ dc, kind, name }) {
  const answer = useRead(`/v1/acl/${ONE[kind]}/${encodeURIComponent(name)}?${inDc(dc)}`, { every: 10_000 });
  const item = answer?.data;
  const [shown, show] = useState(false);
  return html`<section class="panel"><h2>${item ? title(item) : name}</h2>
    <${Answers} of=${[answer]} what=${`this ${ONE[kind]}`}>
      ${item && html`<dl class="pairs">
        <dt>ID</dt><dd><${Copy} text=${idOf(item)} /></dd>
        ${item.SecretID && html`<dt>Secret</dt><dd>${shown ? html`<${Copy} text=${item.SecretID} />` : html`<button type="button" onClick=${() => show(true)}>Show</button>`}</dd>`}
        ${item.Description && html`<dt>Description</dt><dd>${item.Description}</dd>`}
        ${sources(item).length > 0 && html`<dt>Permissions</dt><dd><${Tags} all=${sources(item)} /></dd>`}
        ${kind === 'tokens' && html`<dt>Valid in</dt><dd>${item.Local ? dc : 'all datacenters'}</dd>`}
        ${item.ExpirationTime && html`<dt>Expires</dt><dd>${new Date(item.ExpirationTime).toLocaleString()}</dd>`}
        ${item.Type && html`<dt>Type</dt><dd>${item.Type}</dd>`}
      </dl>`}
      ${item?.Rules !== undefined && html`<pre class="value" tabindex="0">${item.Rules}</pre>`}
      ${item?.Config && html`<pre class="value" tabindex="0">${JSON.stringify(item.Config, null, 2)}</pre>`}
    <//>
    <p><${Link} to=${to.access(dc, kind)}>All ${NAMES[kind].toLowerCase()}<//></p></section>`;
}

/** What can be asked for: with a name, or as a whole. */
const RESOURCES = ['service', 'node', 'key', 'session', 'agent', 'event', 'query', 'operator', 'keyring', 'acl'];
const WHOLE = ['operator', 'keyring', 'acl'];

/** Answers what the token may do, for one name. */
function Rights() {
  const [segment, setSegment] = useState('');
  const [answers, set] = useState(/** @type {{name: string, rows: [string, boolean, boolean][]} | undefined} */ (undefined));
  const ask = async () => {
    const rows = await Promise.all(
      RESOURCES.map(async (resource) => {
        const question = (/** @type {string} */ access) => may({ Resource: resource, Access: access, Segment: WHOLE.includes(resource) ? '' : segment });
        return /** @type {[string, boolean, boolean]} */ ([resource, await question('read'), await question('write')]);
      }),
    );
    set({ name: segment, rows });
  };
  const sign = (/** @type {boolean} */ yes) => html`<span class=${yes ? 'good' : 'dim'}>${yes ? 'yes' : 'no'}</span>`;
  return html`<form class="row" onKeyDown=${enter}>
      <label>Permissions for <input value=${segment} placeholder="a service, node or key" onInput=${(/** @type {any} */ event) => setSegment(event.target.value)} /></label>
      <${Act} act=${ask}>Check permissions<//></form>
    ${answers && html`<div class="scroll"><table class="facts" aria-label="Permissions"><thead><tr><th scope="col">${answers.name || 'any name'}</th>${answers.rows.map(([name]) => html`<th scope="col" key=${name}>${name}</th>`)}</tr></thead>
      <tbody>${['read', 'write'].map((access, i) => html`<tr key=${access}><th scope="row">${access}</th>${answers.rows.map((row) => html`<td key=${row[0]}>${sign(/** @type {boolean} */ (row[i + 1]))}</td>`)}</tr>`)}</tbody></table></div>`}`;
}
