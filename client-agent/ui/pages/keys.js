/** Keys: a tree with search, and one value, which is read first and changed by compare-and-set. */

import { arrive } from '../address.js';
import { useDraft } from '../data/drafts.js';
import { useGuest } from '../data/identity.js';
import { apply, keyPath } from '../data/keys.js';
import { inDc, useRead } from '../data/live.js';
import { request } from '../data/request.js';
import { useCanWrite } from '../data/rights.js';
import { Aged, Answers } from '../parts/answers.js';
import { Act, Choice, Confirm, Dialog, Field, quoted } from '../parts/dialog.js';
import { Editor } from '../parts/editor.js';
import { Folder } from '../parts/folder.js';
import { Search, useSearch, useSeen } from '../parts/table.js';
import { Copy } from '../parts/values.js';
import { Link, Since } from '../parts/words.js';
import { bytes, hex, isUnreachable, nameProblem, textOf, tree } from '../model/keys.js';
import { to } from '../route.js';
import { html, useEffect, useMemo, useRef, useState } from '../ui.js';

/** Height of a row of the tree, as the style sheet has it. */
const ROW = 28;

/** @param {{dc: string, path?: string, make?: boolean}} props `path`: a key, or the folder that is open */
export function Keys({ dc, path = '', make }) {
  const answer = useRead(`/v1/kv/?keys&stale&${inDc(dc)}`);
  // 404: there is no key at all.
  const none = answer?.status === 404;
  /** @type {string[]} */
  const keys = answer?.data ?? [];
  const guest = useGuest();
  const hidden = (answer?.filtered || guest) && !keys.length;
  const found = useSearch(keys, (key) => key);
  const [toggled, setToggled] = useState(/** @type {Map<string, boolean>} */ (new Map()));
  const searching = found !== keys;
  // The folders above what the address names are open, unless they were closed since; a click opens and closes others.
  const isOpen = (/** @type {string} */ folder) => searching || (toggled.get(folder) ?? path.startsWith(folder));
  useEffect(() => setToggled((before) => new Map([...before].filter(([folder, open]) => open || !path.startsWith(folder)))), [path]);
  const rows = useMemo(() => tree(found, isOpen), [found, path, toggled, searching]);
  const list = useRef(/** @type {HTMLElement | null} */ (null));
  const [from, end] = useSeen(list, rows.length, ROW);
  const isKey = path !== '' && !path.endsWith('/');
  const folder = isKey ? path.slice(0, path.lastIndexOf('/') + 1) : path;
  const writes = useCanWrite(dc, 'key', folder);
  const toggle = (/** @type {string} */ name) => setToggled(new Map(toggled).set(name, !isOpen(name)));
  const row = (/** @type {import('../model/keys.js').Row} */ { key, name, depth, folder, open, count }) => html`<li key=${key} style=${{ paddingLeft: `${depth * 16}px` }}>
    ${folder
      ? html`<button type="button" class="arrow" aria-expanded=${open} aria-label=${`Open ${key}`} onClick=${() => toggle(key)}>${open ? '▾' : '▸'}</button><${Link} to=${to.keys(dc, key)} current=${key === path && !make}>${name}<//><span class="dim" title=${`${count} ${count === 1 ? 'key' : 'keys'}`}>${count}</span>`
      : html`<${Link} to=${to.keys(dc, key)} current=${key === path}>${name}<//>`}
  </li>`;
  return html`
    <header class="head"><h1 tabindex="-1">KV entries <small>in ${dc}</small></h1>
      <${Search} label="Search keys" shown=${found.length} all=${keys.length} units=${['key', 'keys']} />
      ${writes && html`<${Link} to=${to.newKey(dc, folder)} class="button">New key<//>`}</header>
    <${Aged} of=${[answer]} dc=${dc}><div class=${`split ${path || make ? 'chosen' : ''}`}>
      <nav aria-label="Keys">
        <${Answers} of=${none ? [] : [answer]} what="keys" empty=${!keys.length} none=${html`There are no entries. Create one with “New key” or <code>causeway kv put</code>.`}>
          <ul class="tree" data-stay ref=${list} style=${{ paddingTop: `${from * ROW}px`, paddingBottom: `${Math.max(0, rows.length - end) * ROW}px` }}>${rows.slice(from, end).map(row)}</ul>
        <//>
      </nav>
      ${make
        ? html`<${New} key=${path} dc=${dc} folder=${path} />`
        : isKey
          ? html`<${Value} key=${`${dc} ${path}`} dc=${dc} name=${path} />`
          : html`<${Folder} key=${`${dc} ${path}`} dc=${dc} name=${path} keys=${keys} writes=${writes} isListed=${none || Boolean(answer?.data && !hidden)} />`}
    </div><//>`;
}

/** @param {{dc: string, name: string}} props */
function Value({ dc, name }) {
  const lost = isUnreachable(name);
  const path = keyPath(dc, name);
  const answer = useRead(lost ? '' : path);
  const writes = useCanWrite(dc, 'key', name);
  // The editor and the dialogs keep the entry that they were opened with, whatever is read later.
  const [opened, open] = useState(/** @type {{action: 'edit' | 'delete' | 'move', entry: Entry} | undefined} */ (undefined));
  const close = () => open(undefined);
  const panel = useRef(/** @type {HTMLElement | null} */ (null));
  const edited = () => {
    close();
    requestAnimationFrame(() => /** @type {HTMLElement | null | undefined} */ (panel.current?.querySelector('button.first'))?.focus());
  };
  if (lost) return html`<section class="panel"><h2>${name}</h2><p class="note">A browser cannot request a key whose path contains <code>.</code> or <code>..</code> as a part. Use <${Copy} text=${`causeway kv get -datacenter ${quoted(dc)} ${quoted(name)}`} /></p></section>`;
  const entry = answer?.data?.[0];
  const shown = answer?.status === 404
    ? html`<p class="note">There is no such key.</p>`
    : html`<${Answers} of=${[answer]} what="this key">${entry && html`<${Stored} dc=${dc} entry=${entry} skew=${answer?.skew} open=${writes && ((/** @type {any} */ action) => open({ action, entry }))} />`}<//>`;
  return html`<section ref=${panel} class="panel">
    <h2>${name}</h2>
    ${opened?.action === 'edit' ? html`<${Editor} path=${path} entry=${opened.entry} answer=${answer} close=${edited} />` : shown}
    ${opened?.action === 'delete' && html`<${Delete} dc=${dc} entry=${opened.entry} close=${close} />`}
    ${opened?.action === 'move' && html`<${Move} dc=${dc} entry=${opened.entry} close=${close} />`}
  </section>`;
}

/** @param {{dc: string, entry: Entry, skew?: number, open: false | ((action: string) => void)}} props `open`: false if it cannot be changed */
function Stored({ dc, entry, skew, open }) {
  const value = useMemo(() => bytes(entry.Value), [entry]);
  const text = useMemo(() => textOf(value), [value]);
  return html`${text === undefined && html`<p class="note">The value is binary. These are its first bytes.</p>`}
    <pre class="value" tabindex="0">${text ?? hex(value)}</pre>
    <p class="acts">
      ${open && text !== undefined && html`<button type="button" class="first" onClick=${() => open('edit')}>Edit</button>`}
      ${open && html`<button type="button" onClick=${() => open('move')}>Copy or rename</button> <button type="button" class="danger" onClick=${() => open('delete')}>Delete</button>`}
      ${text !== undefined && html`<${Copy} text=${text} label="copy the value" />`}
    </p>
    <dl class="pairs"><dt>Size</dt><dd>${value.length} bytes</dd><dt>Changed</dt><dd>${entry.ModifyTime && html`<${Since} at=${Date.parse(entry.ModifyTime)} skew=${skew} /> ago, `}at index ${entry.ModifyIndex}</dd>
      ${entry.Flags > 0 && html`<dt>Flags</dt><dd>${String(entry.Flags)}</dd>`}
      ${entry.Session && html`<dt>Locked by</dt><dd><${Holder} dc=${dc} session=${entry.Session} /></dd>`}</dl>`;
}

/** Who holds the lock. @param {{dc: string, session: string}} props */
function Holder({ dc, session }) {
  const answer = useRead(`/v1/session/info/${session}?${inDc(dc)}`);
  const held = answer?.data?.[0];
  return html`${held && html`${held.Name || 'a session'} on <${Link} to=${to.node(dc, held.Node)}>${held.Node}<//> `}<code>${session}</code>`;
}

/** @typedef {{dc: string, entry: Entry, close: () => void}} Props */

/** @param {Props} props */
function Delete({ dc, entry: { Key: name, ModifyIndex: index, Session: session }, close }) {
  const act = async () => {
    const done = await request('DELETE', `${keyPath(dc, name)}&cas=${index}`);
    if (done !== true) throw new Error('Somebody else changed the entry in the meantime, so nothing was deleted. Close this dialog to see the new value.');
    arrive(to.keys(dc, name.slice(0, name.lastIndexOf('/') + 1)), `${name} was deleted.`);
  };
  return html`<${Confirm} title="Delete a key" button="Delete" close=${close} act=${act}
    text=${html`<code>${name}</code> will be deleted from ${dc}, unless somebody changes it first.${session && ' That ends its lock.'}`} />`;
}

/** A copy under another name, or a new name. Unless the value is very large, both steps are one transaction. @param {Props} props */
function Move({ dc, entry, close }) {
  const [name, set] = useState(entry.Key);
  const [keep, setKeep] = useState(true);
  const problem = name.endsWith('/') ? 'A name that ends in a slash is that of a folder. Add the name of the key.' : nameProblem(name);
  const act = async (/** @type {Work} */ work) => {
    const made = { KV: { Verb: 'cas', Key: name, Value: entry.Value, Flags: entry.Flags, Index: 0 } };
    const gone = { KV: { Verb: 'delete-cas', Key: entry.Key, Index: entry.ModifyIndex } };
    await apply(dc, keep ? [made] : [made, gone], 'changed', work);
    arrive(to.keys(dc, name));
  };
  const endsLock = !keep && entry.Session;
  return html`<${Dialog} title="Copy or rename" close=${close}>
    <${Field} label="New name" value=${name} set=${set} />
    ${problem && html`<p class="note warn">${problem}</p>`}
    <${Choice} checked=${keep} set=${setKeep}>Keep <code>${entry.Key}</code> as well<//>
    ${endsLock && html`<p class="note warn">The key is locked. Its holder loses the lock, and the new key has none.</p>`}
    <footer><${Act} class=${endsLock ? 'danger' : 'first'} act=${act} disabled=${!name || name === entry.Key || Boolean(problem)}>${keep ? 'Copy' : 'Rename'}<//></footer>
  <//>`;
}

/** @param {{dc: string, folder: string}} props */
function New({ dc, folder }) {
  const [name, setName] = useState(folder);
  const [value, setValue] = useState('');
  useDraft(name !== folder || value !== '');
  const field = useRef(/** @type {HTMLInputElement | null} */ (null));
  useEffect(() => field.current?.focus(), []);
  const problem = nameProblem(name);
  const act = async () => {
    const done = await request('PUT', `${keyPath(dc, name)}&cas=0`, value);
    if (done !== true) throw new Error(`The key ${name} already exists.`);
    arrive(to.keys(dc, name));
  };
  return html`<section class="panel"><h2>New key</h2>
    <label>Name<input ref=${field} value=${name} onInput=${(/** @type {any} */ event) => setName(event.target.value)} /></label>
    ${problem && html`<p class="note warn">${problem}</p>`}
    <label>Value<textarea class="value" spellcheck=${false} value=${value} onInput=${(/** @type {any} */ event) => setValue(event.target.value)}></textarea></label>
    <p class="acts"><${Act} class="first" act=${act} disabled=${!name || name.endsWith('/') || Boolean(problem)}>Save<//> <${Link} to=${to.keys(dc, folder)} class="button">Cancel<//></p>
  </section>`;
}
