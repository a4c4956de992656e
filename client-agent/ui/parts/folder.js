/** A folder of keys as a whole: what changed in it, and how to copy, rename, export, import and delete it. */

import { go } from '../address.js';
import { inDc, toldBy, useJournal } from '../data/live.js';
import { Refusal, request } from '../data/request.js';
import { count } from '../model/federation.js';
import { batches, copying, exported, imported, isUnreachable } from '../model/keys.js';
import { escape, to } from '../route.js';
import { html, useState } from '../ui.js';
import { Act, Confirm, Dialog, Field, quoted } from './dialog.js';
import { Copy } from './values.js';
import { Link, Sign, Since } from './words.js';

/** Changes that are listed, the last one first. */
const LAST = 15;

/** @typedef {{dc: string, name: string, keys: string[], writes: boolean}} Props `name`: ends in a slash, or is empty: all keys */

/** @param {Props} props `keys`: all of the datacenter */
export function Folder({ dc, name, keys, writes }) {
  const [doing, set] = useState(/** @type {'' | 'move' | 'import' | 'delete'} */ (''));
  const close = () => set('');
  const inside = keys.filter((key) => key.startsWith(name));
  const whole = count(inside.length, 'key');
  const save = async () => download(exported(await read(dc, name)), `${name.replaceAll('/', '-') || `${dc}-`}keys.json`);
  if (isUnreachable(name)) return html`<section class="panel"><h2>${name}</h2><p class="note">A browser cannot request a key whose path contains <code>.</code> or <code>..</code> as a part. Use <${Copy} text=${`causeway kv export -datacenter ${quoted(dc)} ${quoted(name)}`} /></p></section>`;
  return html`<section class="panel">
    <h2>${name || 'All keys'} <small>${whole}</small></h2>
    <p class="acts">
      ${writes && name && inside.length > 0 && html`<button type="button" onClick=${() => set('move')}>Copy or rename</button>`}
      ${inside.length > 0 && html`<${Act} act=${save}>Export<//>`}
      ${writes && html`<button type="button" onClick=${() => set('import')}>Import</button>`}
      ${writes && name && inside.length > 0 && html`<button type="button" class="danger" onClick=${() => set('delete')}>Delete</button>`}
    </p>
    <${Changes} dc=${dc} folder=${name} />
    ${doing === 'move' && html`<${Move} dc=${dc} name=${name} whole=${whole} close=${close} />`}
    ${doing === 'import' && html`<${Import} dc=${dc} name=${name} keys=${keys} close=${close} />`}
    ${doing === 'delete' &&
    html`<${Confirm} title="Delete a prefix" button="Delete" type=${name} close=${close} text=${html`<code>${name}</code> will be deleted from ${dc} with its ${whole}.`}
      act=${async () => {
        await request('DELETE', `/v1/kv/${escape(name)}?recurse&${inDc(dc)}`);
        go(to.keys(dc, name.slice(0, name.lastIndexOf('/', name.length - 2) + 1)));
      }} />`}
  </section>`;
}

/** What was written last; the journal has no values. @param {{dc: string, folder: string}} props */
function Changes({ dc, folder }) {
  const journal = useJournal('key', `&stale&${inDc(dc)}`);
  const all = (toldBy(journal)?.Changes ?? []).filter(({ Key: key = '' }) => key.startsWith(folder)).slice(-LAST).reverse();
  if (!all.length) return null;
  return html`<h3>Recent changes</h3>
    <ul class="causes">${all.map(({ Index: index, Key: key = '', Action: action, Time: time }, i) => html`<li key=${`${index} ${i}`}><${Sign} tone=${action === 'removed' ? 'off' : 'none'} word=${action} event />
      <div><p>${action === 'removed' ? key : html`<${Link} to=${to.keys(dc, key)}>${key}<//>`} ${action}</p></div>
      ${time && html`<span class="when"><${Since} at=${Date.parse(time)} skew=${journal?.skew} /> ago</span>`}</li>`)}</ul>`;
}

/** Its entries, as the API has them. @param {string} dc @param {string} name @returns {Promise<Entry[]>} */
const read = (dc, name) => request('GET', `/v1/kv/${escape(name)}?recurse&${inDc(dc)}`);

/** No entries, for a folder that is missing or that the token may not list. @param {unknown} refusal @returns {Entry[]} */
function none(refusal) {
  if (refusal instanceof Refusal && [403, 404].includes(refusal.status)) return [];
  throw refusal;
}

/** Whether there is such a key. @param {string} dc @param {string} key @returns {Promise<boolean>} */
export const isThere = async (dc, key) => (await request('GET', `/v1/kv/${escape(key)}?keys&${inDc(dc)}`).catch(() => [])).includes(key);

/** @param {string} text @param {string} name of the file */
function download(text, name) {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob([text], { type: 'application/json' }));
  link.download = name;
  link.click();
  // The browser has begun to read it by then.
  setTimeout(() => URL.revokeObjectURL(link.href), 10_000);
}

/**
 * Does all operations, as many at a time as a transaction takes.
 * @param {string} dc
 * @param {Operation[]} all
 * @param {string} done what was done to a key, for who reads how far it came
 */
async function apply(dc, all, done) {
  let before = 0;
  for (const some of batches(all)) {
    try {
      await request('PUT', `/v1/txn?${inDc(dc)}`, some);
    } catch (refusal) {
      const far = `${before} of ${all.length} keys were ${done} before the failure.`;
      if (!(refusal instanceof Refusal) || refusal.status !== 409) throw new Error(`${refusal instanceof Error ? refusal.message : refusal} ${far}`);
      const [{ OpIndex: of, What: what }] = JSON.parse(refusal.message).Errors;
      const { Key: key = '', Index: index } = some[of]?.KV ?? {};
      throw new Error(`${index === 0 && (await isThere(dc, key)) ? `The key ${key} already exists` : `${key}: ${what}`}. ${far}`);
    }
    before += some.length;
  }
}

/** @param {{dc: string, name: string, whole: string, close: () => void}} props */
function Move({ dc, name, whole, close }) {
  const [given, setName] = useState(name);
  const [keep, setKeep] = useState(true);
  const next = given.endsWith('/') || !given ? given : `${given}/`;
  const act = async () => {
    const [from, there] = await Promise.all([read(dc, name), read(dc, next).catch(none)]);
    const { sources, writes } = copying(from, there, name, next);
    // Nothing is deleted before all is there.
    await apply(dc, writes, 'copied');
    if (!keep) await apply(dc, sources.map(({ Key, ModifyIndex }) => ({ KV: { Verb: 'delete-cas', Key, Index: ModifyIndex } })), 'deleted under their former names');
    go(to.keys(dc, next));
    close();
  };
  return html`<${Dialog} title="Copy or rename a prefix" close=${close}>
    <${Field} label="New name" value=${given} set=${setName} />
    <label class="choice"><input type="checkbox" checked=${keep} onChange=${(/** @type {any} */ event) => setKeep(event.target.checked)} />Keep <code>${name}</code> as well</label>
    <p class="dim">${whole}. Existing keys are never replaced. If the operation is interrupted, repeat it to continue.</p>
    <footer><${Act} class="first" act=${act} disabled=${!next || next === name || isUnreachable(next)}>${keep ? 'Copy' : 'Rename'}<//></footer>
  <//>`;
}

/** Writes keys of a file, as `causeway kv export` and “Export” make it. @param {{dc: string, name: string, keys: string[], close: () => void}} props */
function Import({ dc, name, keys, close }) {
  const [file, set] = useState(/** @type {{found: Entry[], error: string}} */ ({ found: [], error: '' }));
  const look = async (/** @type {any} */ event) => {
    try {
      // There is none if the choice was cancelled.
      const [chosen] = event.target.files;
      set({ found: chosen ? imported(await chosen.text()) : [], error: '' });
    } catch (error) {
      set({ found: [], error: error instanceof Error ? error.message : String(error) });
    }
  };
  const known = new Set(keys);
  const replaced = file.found.filter(({ Key }) => known.has(Key)).length;
  const act = async () => {
    await apply(dc, file.found.map(({ Key, Value, Flags }) => ({ KV: { Verb: 'set', Key, Value, Flags } })), 'written');
    go(to.keys(dc, name));
    close();
  };
  return html`<${Dialog} title="Import keys" close=${close}>
    <label>File from <code>causeway kv export</code> or “Export”<input type="file" accept=".json,application/json" onChange=${look} /></label>
    ${file.error && html`<p class="note bad" role="alert">${file.error}</p>`}
    ${file.found.length > 0 && html`<p role="status">${count(file.found.length, 'key')}, with the names that they have in the file. ${replaced ? html`<b class="warn">${count(replaced, 'key')} in ${dc} will be replaced.</b>` : 'None of them exists yet.'}</p>`}
    <footer><${Act} class=${replaced ? 'danger' : 'first'} act=${act} disabled=${!file.found.length}>${replaced ? 'Replace and write' : 'Write'}<//></footer>
  <//>`;
}
