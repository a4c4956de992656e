/** Access control: tokens, policies, roles, auth methods, and what the token in use may do. */

import { config } from '../config.js';
import { useOwnToken } from '../data/identity.js';
import { inDc, useRead, useWrites } from '../data/live.js';
import { may, useCanWrite } from '../data/rights.js';
import { useToken } from '../data/token.js';
import { Answers, Denied } from '../parts/answers.js';
import { NewPolicy, NewToken } from '../parts/create.js';
import { Act, enter } from '../parts/dialog.js';
import { Search, Table, useSearch } from '../parts/table.js';
import { Copy, Tags } from '../parts/values.js';
import { Link } from '../parts/words.js';
import { byName } from '../model/order.js';
import { scopeOf, sources } from '../model/rights.js';
import { KINDS, to } from '../route.js';
import { html, useMemo, useState } from '../ui.js';

const NAMES = { tokens: 'Tokens', policies: 'Policies', roles: 'Roles', 'auth-methods': 'Auth methods' };
const ONE = { tokens: 'token', policies: 'policy', roles: 'role', 'auth-methods': 'auth-method' };

/** What identifies an item in an address. @param {any} item */
const idOf = (item) => item.AccessorID ?? item.ID ?? item.Name;
/** The names of what a token or a role gets its rights from. @param {any} item */
const sourceNames = (item) => sources(item).map(({ text }) => text);
/** @param {string[] | undefined} datacenters as `scopeOf` returns them */
const scopeText = (datacenters) => (datacenters ? datacenters.join(', ') || 'all datacenters' : 'datacenters that this token cannot tell');

/** @param {string} dc @param {string} kind empty: nothing is read */
const useList = (dc, kind) => useRead(kind && `/v1/acl/${kind}?${inDc(dc)}`, { every: 10_000, version: useWrites() });

/** @param {{dc: string, kind: keyof typeof NAMES, name?: string}} props */
export function Access({ dc, kind, name }) {
  const answer = useList(dc, kind);
  // Only the primary writes policies and global tokens.
  const replication = useRead(`/v1/acl/replication?${inDc(dc)}`, { every: 30_000 });
  const primary = replication?.data?.PrimaryDatacenter ?? dc;
  const writesGlobal = useCanWrite(primary, 'acl') && Boolean(replication?.data);
  const writesLocal = useCanWrite(dc, 'acl');
  const creates = kind === 'tokens' ? writesGlobal || writesLocal : kind === 'policies' && writesGlobal;
  const token = useToken();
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
      ${creates && html`<p class="acts"><button type="button" class="first" onClick=${() => create(true)}>New ${ONE[kind]}</button></p>`}</header>
    ${creating && html`<${kind === 'tokens' ? NewToken : NewPolicy} dc=${dc} primary=${primary} writesGlobal=${writesGlobal} writesLocal=${writesLocal} close=${() => create(false)} />`}
    ${kind === 'policies' && writesLocal && !writesGlobal && primary !== dc && html`<p class="note">Policies are written in the primary, ${primary}, which needs <code>acl:write</code> there.</p>`}
    <section class="panel"><h2>Your token</h2>
      <${Own} ...${own} />
      <${Rights} key=${token} dc=${dc} /></section>
    ${name ? html`<${Item} dc=${dc} kind=${kind} name=${name} list=${answer} />` : html`<${Items} dc=${dc} kind=${kind} answer=${answer} />`}`;
}

/** @param {ReturnType<typeof useOwnToken>} props */
function Own({ answer, state }) {
  const token = answer?.data;
  if (!config.acls) return html`<p>Access control is off at this agent.</p>`;
  if (state === 'missing') return html`<p>You use no token, so the anonymous permissions apply.</p>`;
  if (state === 'unknown') return html`<${Denied} what="anything" />`;
  return html`<p>${token ? html`<b>${token.Description || token.AccessorID}</b> <${Tags} all=${sourceNames(token)} />` : (answer?.error ?? '…')}
    ${token?.ExpirationTime && html` <span class="dim">until ${new Date(token.ExpirationTime).toLocaleString()}</span>`}</p>`;
}

/** @param {{dc: string, kind: keyof typeof NAMES, answer?: Answer}} props */
function Items({ dc, kind, answer }) {
  /** @type {any[]} */
  const all = useMemo(() => [...(answer?.data ?? [])].sort((a, b) => byName(title(a), title(b))), [answer?.id]);
  const found = useSearch(all, (item) => [idOf(item), item.Name, item.Description, ...sourceNames(item)].join(' '), title);
  /** @type {Column<any>[]} */
  const columns = [
    { name: 'Name', class: 'main', sort: title, cell: (item) => html`<${Link} to=${to.access(dc, kind, idOf(item))} title=${title(item)}>${title(item)}<//>` },
    // The description of a token is its name.
    ...(kind === 'tokens' ? [] : [{ name: 'Description', class: 'wide', cell: (/** @type {any} */ item) => html`<span class="dim">${item.Description}</span>` }]),
    { name: kind === 'policies' ? 'Datacenters' : kind === 'auth-methods' ? 'Type' : 'Permissions', cell: (item) => html`<${Tags} all=${item.Type ? [item.Type] : kind === 'policies' ? (item.Datacenters ?? ['all']) : sourceNames(item)} />` },
  ];
  return html`<${Search} label=${`Search ${NAMES[kind].toLowerCase()}`} shown=${found.length} all=${all.length} units=${[ONE[kind].replace('-', ' '), NAMES[kind].toLowerCase()]} />
    <${Answers} of=${[answer]} dc=${dc} what=${NAMES[kind].toLowerCase()} empty=${!all.length}>
      <${Table} label=${NAMES[kind]} columns=${columns} rows=${found} id=${idOf} />
    <//>`;
}

/** @param {any} item */
const title = (item) => item.Name || item.Description || item.AccessorID;

/** @param {{dc: string, kind: keyof typeof NAMES, name: string, list?: Answer}} props `list`: all items of its kind */
function Item({ dc, kind, name, list }) {
  const answer = useRead(`/v1/acl/${ONE[kind]}/${encodeURIComponent(name)}?${inDc(dc)}`, { every: 10_000 });
  const item = answer?.data;
  const [shown, show] = useState(false);
  const hasSources = kind === 'tokens' || kind === 'roles';
  const [policies, roles] = [useList(dc, hasSources ? 'policies' : ''), useList(dc, kind === 'tokens' ? 'roles' : '')];
  const granted = item ? sources(item, policies?.data, roles?.data) : [];
  // The API refuses a missing item like a hidden one, but who may read the list may read each item.
  if (answer?.status === 404 || (answer?.status === 403 && list?.status === 200)) {
    return html`<section class="panel"><h2>${name}</h2><p class="note">There is no such ${ONE[kind]} in ${dc}.</p></section>`;
  }
  const source = (/** @type {import('../model/rights.js').Source} */ { text, kind: of, id, datacenters }) =>
    html`<li key=${text}>${of ? html`<${Link} to=${to.access(dc, of, id)}>${text}<//>` : text} <span class="dim">in ${scopeText(datacenters)}</span></li>`;
  return html`<section class="panel"><h2>${item ? title(item) : name}</h2>
    <${Answers} of=${[answer]} dc=${dc} what=${`this ${ONE[kind]}`}>
      ${item && html`<dl class="pairs">
        <dt>ID</dt><dd><${Copy} text=${idOf(item)} /></dd>
        ${item.SecretID && html`<dt>Secret</dt><dd>${shown ? html`<${Copy} text=${item.SecretID} />` : html`<button type="button" onClick=${() => show(true)}>Show</button>`}</dd>`}
        ${item.Description && html`<dt>Description</dt><dd>${item.Description}</dd>`}
        ${granted.length > 0 && html`<dt>Permissions</dt><dd><ul class="plain">${granted.map(source)}</ul></dd>`}
        ${kind === 'tokens' && html`<dt>Scope</dt><dd>${item.Local ? `local: other datacenters than ${dc} treat it as the anonymous token` : 'global'}</dd>`}
        ${granted.length > 0 && !item.Local && html`<dt>Has rights in</dt><dd>${scopeText(scopeOf(granted))}</dd>`}
        ${kind === 'policies' && html`<dt>Applies in</dt><dd>${scopeText(item.Datacenters ?? [])}</dd>`}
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

/** Answers what the token may do, for one name. @param {{dc: string}} props */
function Rights({ dc }) {
  const [segment, setSegment] = useState('');
  const [answers, set] = useState(/** @type {{name: string, rows: [string, boolean, boolean][]} | undefined} */ (undefined));
  const ask = async () => {
    set(undefined);
    const rows = await Promise.all(
      RESOURCES.map(async (resource) => {
        const question = (/** @type {string} */ access) => may(dc, { Resource: resource, Access: access, Segment: WHOLE.includes(resource) ? '' : segment });
        return /** @type {[string, boolean, boolean]} */ ([resource, ...(await Promise.all([question('read'), question('write')]))]);
      }),
    );
    set({ name: segment, rows });
  };
  const sign = (/** @type {boolean} */ yes) => html`<span class=${yes ? 'good' : 'dim'}>${yes ? 'yes' : 'no'}</span>`;
  return html`<form class="row" onKeyDown=${enter}>
      <label>Permissions in ${dc} for <input value=${segment} placeholder="a service, node or key" onInput=${(/** @type {any} */ event) => setSegment(event.target.value)} /></label>
      <${Act} act=${ask}>Check permissions<//></form>
    ${answers && html`<div class="scroll"><table class="facts" aria-label="Permissions"><thead><tr><th scope="col">${answers.name || 'any name'}</th>${answers.rows.map(([name]) => html`<th scope="col" key=${name}>${name}</th>`)}</tr></thead>
      <tbody>${['read', 'write'].map((access, i) => html`<tr key=${access}><th scope="row">${access}</th>${answers.rows.map((row) => html`<td key=${row[0]}>${sign(/** @type {boolean} */ (row[i + 1]))}</td>`)}</tr>`)}</tbody></table></div>`}`;
}
