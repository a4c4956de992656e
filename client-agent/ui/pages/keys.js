/** Keys: a tree with search, and one value, which is read first and changed by compare-and-set. */

import { go } from '../address.js';
import { useGuest } from '../data/identity.js';
import { inDc, useRead } from '../data/live.js';
import { Refusal, request } from '../data/request.js';
import { useMayWrite } from '../data/rights.js';
import { Answers } from '../parts/answers.js';
import { Act, Confirm, Dialog, Field, quoted } from '../parts/dialog.js';
import { Folder, isThere } from '../parts/folder.js';
import { Search, useSearch, useSeen } from '../parts/table.js';
import { Copy } from '../parts/values.js';
import { Link, Since } from '../parts/words.js';
import { diff } from '../model/diff.js';
import { bytes, hex, isUnreachable, textOf, tree } from '../model/keys.js';
import { escape, to } from '../route.js';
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
  const writes = useMayWrite(dc, 'key', folder);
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
    <div class=${`split ${path || make ? 'chosen' : ''}`}>
      <nav aria-label="Keys">
        <${Answers} of=${none ? [] : [answer]} what="keys" empty=${!keys.length} none=${html`There are no entries. Create one with “New key” or <code>causeway kv put</code>.`}>
          <ul class="tree" data-stay ref=${list} style=${{ paddingTop: `${from * ROW}px`, paddingBottom: `${Math.max(0, rows.length - end) * ROW}px` }}>${rows.slice(from, end).map(row)}</ul>
        <//>
      </nav>
      ${make
        ? html`<${New} dc=${dc} folder=${path} />`
        : isKey
          ? html`<${Value} key=${`${dc} ${path}`} dc=${dc} name=${path} />`
          : (none || (answer?.data && !hidden)) && html`<${Folder} key=${`${dc} ${path}`} dc=${dc} name=${path} keys=${keys} writes=${writes} />`}
    </div>`;
}

/** @param {{dc: string, name: string}} props */
function Value({ dc, name }) {
  const lost = isUnreachable(name);
  const path = `/v1/kv/${escape(name)}?${inDc(dc)}`;
  const answer = useRead(lost ? '' : path);
  const writes = useMayWrite(dc, 'key', name);
  const [state, set] = useState(/** @type {'' | 'edit' | 'delete' | 'move'} */ (''));
  const panel = useRef(/** @type {HTMLElement | null} */ (null));
  const edited = () => {
    set('');
    requestAnimationFrame(() => /** @type {HTMLElement | null | undefined} */ (panel.current?.querySelector('button.first'))?.focus());
  };
  if (lost) return html`<section class="panel"><h2>${name}</h2><p class="note">A browser cannot request a key whose path contains <code>.</code> or <code>..</code> as a part. Use <${Copy} text=${`causeway kv get -datacenter ${quoted(dc)} ${quoted(name)}`} /></p></section>`;
  const entry = answer?.status === 200 ? answer.data?.[0] : undefined;
  if (!entry) {
    return html`<section class="panel"><h2>${name}</h2>
      ${answer?.status === 404 ? html`<p class="note">There is no such key.</p>` : html`<${Answers} of=${[answer]} what="this key" />`}</section>`;
  }
  const value = bytes(entry.Value);
  const text = textOf(value);
  return html`<section ref=${panel} class="panel">
    <h2>${name}</h2>
    ${state === 'edit' && text !== undefined
      ? html`<${Edit} path=${path} entry=${entry} text=${text} close=${edited} />`
      : html`
          <${Answers} of=${[answer]} what="this key">
            ${text === undefined && html`<p class="note">The value is binary. These are its first bytes.</p>`}
            <pre class="value" tabindex="0">${text ?? hex(value)}</pre>
          <//>
          <p class="acts">
            ${writes && text !== undefined && html`<button type="button" class="first" onClick=${() => set('edit')}>Edit</button>`}
            ${writes && html`<button type="button" onClick=${() => set('move')}>Copy or rename</button> <button type="button" class="danger" onClick=${() => set('delete')}>Delete</button>`}
            ${text !== undefined && html`<${Copy} text=${text} label="copy the value" />`}
          </p>
          <dl class="pairs"><dt>Size</dt><dd>${value.length} bytes</dd><dt>Changed</dt><dd>${entry.ModifyTime && html`<${Since} at=${Date.parse(entry.ModifyTime)} skew=${answer?.skew} /> ago, `}at index ${entry.ModifyIndex}</dd>
            ${entry.Flags > 0 && html`<dt>Flags</dt><dd>${entry.Flags}</dd>`}
            ${entry.Session && html`<dt>Locked by</dt><dd><${Holder} dc=${dc} session=${entry.Session} /></dd>`}</dl>`}
    ${state === 'delete' &&
    html`<${Confirm} title="Delete a key" text=${html`<code>${name}</code> will be deleted from ${dc}, unless somebody changes it first.`} button="Delete" close=${() => set('')}
      act=${async () => {
        await swapped(request('DELETE', `${path}&cas=${entry.ModifyIndex}`));
        go(to.keys(dc, name.slice(0, name.lastIndexOf('/') + 1)));
      }} />`}
    ${state === 'move' && html`<${Move} dc=${dc} entry=${entry} close=${() => set('')} />`}
  </section>`;
}

/** The API answers `false` where somebody else was there before. @param {Promise<any>} done */
async function swapped(done) {
  if ((await done) !== true) throw new Error('Somebody else changed the entry in the meantime, so nothing was written. Review it and try again.');
}

/** Who holds the lock. @param {{dc: string, session: string}} props */
function Holder({ dc, session }) {
  const answer = useRead(`/v1/session/info/${session}?${inDc(dc)}`);
  const held = answer?.data?.[0];
  return html`${held && html`${held.Name || 'a session'} on <${Link} to=${to.node(dc, held.Node)}>${held.Node}<//> `}<code>${session}</code>`;
}

/**
 * Changes a value. What is sent replaces only what was read: of two who save at once, one is told.
 * @param {{path: string, entry: any, text: string, close: () => void}} props
 */
function Edit({ path, entry, text, close }) {
  const [base, setBase] = useState({ text, index: entry.ModifyIndex });
  const [value, setValue] = useState(text);
  const [looking, look] = useState(false);
  const others = entry.ModifyIndex !== base.index;
  const lines = useMemo(() => (looking || others ? diff(others ? text : base.text, value) : []), [looking, others, text, base, value]);
  const field = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  const change = useRef(/** @type {HTMLElement | null} */ (null));
  // Not on a button: somebody may be typing when the change of another arrives.
  useEffect(() => (field.current ?? change.current)?.focus(), [looking, others]);
  const save = async () => {
    await swapped(request('PUT', `${path}&cas=${base.index}&flags=${entry.Flags}`, value));
    close();
  };
  return html`
    ${others && html`<p class="note warn" role="alert">Somebody else changed the value while you were editing. Saving would now make the changes below.</p>`}
    ${looking || others
      ? html`<pre ref=${change} class="value diff" tabindex="0" aria-label="Change">${lines.map((line, i) => html`<span key=${i} class=${line.kind}>${{ same: '  ', old: '- ', new: '+ ' }[line.kind]}${line.text}${'\n'}</span>`)}</pre>`
      : html`<textarea ref=${field} class="value" spellcheck=${false} aria-label="Value" value=${value} onInput=${(/** @type {any} */ event) => setValue(event.target.value)}></textarea>`}
    <p class="acts">
      ${others
        ? html`<button type="button" class="first" onClick=${() => (setBase({ text, index: entry.ModifyIndex }), look(true))}>Keep my version</button>
            <button type="button" onClick=${() => (setBase({ text, index: entry.ModifyIndex }), setValue(text), look(false))}>Start from their version</button>`
        : looking
          ? html`<${Act} class="first" act=${save}>Save<//> <button type="button" onClick=${() => look(false)}>Continue editing</button>`
          : html`<button type="button" class="first" disabled=${value === base.text} onClick=${() => look(true)}>Review the change</button>`}
      <button type="button" onClick=${close}>Cancel</button>
    </p>`;
}

/** A copy under another name, or a new name: all of it, or nothing. @param {{dc: string, entry: any, close: () => void}} props */
function Move({ dc, entry, close }) {
  const [name, set] = useState(entry.Key);
  const [keep, setKeep] = useState(true);
  const act = async () => {
    const made = { KV: { Verb: 'cas', Key: name, Value: entry.Value, Flags: entry.Flags, Index: 0 } };
    const gone = { KV: { Verb: 'delete-cas', Key: entry.Key, Index: entry.ModifyIndex } };
    try {
      await request('PUT', `/v1/txn?${inDc(dc)}`, keep ? [made] : [made, gone]);
    } catch (refusal) {
      if (!(refusal instanceof Refusal) || refusal.status !== 409) throw refusal;
      // Each error says which of the operations it is of.
      const [{ OpIndex: of, What: what }] = JSON.parse(refusal.message).Errors;
      throw new Error(of === 0 && (await isThere(dc, name)) ? `The key ${name} already exists.` : `Nothing was changed: ${what}`);
    }
    go(to.keys(dc, name));
  };
  return html`<${Dialog} title="Copy or rename" close=${close}>
    <${Field} label="New name" value=${name} set=${set} />
    <label class="choice"><input type="checkbox" checked=${keep} onChange=${(/** @type {any} */ event) => setKeep(event.target.checked)} />Keep <code>${entry.Key}</code> as well</label>
    <footer><${Act} class="first" act=${act} disabled=${!name || name === entry.Key || name.endsWith('/')}>${keep ? 'Copy' : 'Rename'}<//></footer>
  <//>`;
}

/** @param {{dc: string, folder: string}} props */
function New({ dc, folder }) {
  const [name, setName] = useState(folder);
  const [value, setValue] = useState('');
  const field = useRef(/** @type {HTMLInputElement | null} */ (null));
  useEffect(() => field.current?.focus(), []);
  const act = async () => {
    const done = await request('PUT', `/v1/kv/${escape(name)}?${inDc(dc)}&cas=0`, value);
    if (done !== true) throw new Error(`The key ${name} already exists.`);
    go(to.keys(dc, name));
  };
  return html`<section class="panel"><h2>New key</h2>
    <label>Name<input ref=${field} value=${name} onInput=${(/** @type {any} */ event) => setName(event.target.value)} /></label>
    <label>Value<textarea class="value" spellcheck=${false} value=${value} onInput=${(/** @type {any} */ event) => setValue(event.target.value)}></textarea></label>
    <p class="acts"><${Act} class="first" act=${act} disabled=${!name || name.endsWith('/') || isUnreachable(name)}>Save<//> <${Link} to=${to.keys(dc, folder)} class="button">Cancel<//></p>
  </section>`;
}
