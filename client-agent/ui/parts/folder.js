/** A folder of keys as a whole: what changed in it, and how to copy, rename, export, import and delete it. */

import { arrive } from '../address.js';
import { useGuest } from '../data/identity.js';
import { apply, keyPath, readFolder, readIndexes } from '../data/keys.js';
import { inDc, toldBy, useJournal } from '../data/live.js';
import { messageOf, Refusal, request } from '../data/request.js';
import { count, list } from '../model/federation.js';
import { copying, exported, imported, isUnreachable, nameProblem } from '../model/keys.js';
import { to } from '../route.js';
import { html, useState } from '../ui.js';
import { Act, Choice, Confirm, Dialog, Field, quoted } from './dialog.js';
import { Copy } from './values.js';
import { Link, Sign, Since } from './words.js';

/** Changes that are listed, the last one first. */
const LAST = 15;

/**
 * @param {{dc: string, name: string, keys: string[], writes: boolean, isListed: boolean}} props
 *   `name` ends in a slash, or is empty for all keys; `keys`: all of the datacenter; `isListed`: whether they could be read
 */
export function Folder({ dc, name, keys, writes, isListed }) {
  const [doing, set] = useState(/** @type {'' | 'move' | 'import' | 'delete'} */ (''));
  const close = () => set('');
  const guest = useGuest();
  const inside = keys.filter((key) => key.startsWith(name));
  const save = async () => {
    const { data, filtered } = await readFolder(dc, name, 'recurse');
    download(exported(data), `${name.replaceAll('/', '-') || `${dc}-`}keys.json`);
    return { notice: `The file has ${count(data.length, 'key')}.${filtered || guest ? ' Keys that your permissions hide are missing from it.' : ''}` };
  };
  if (isUnreachable(name)) return html`<section class="panel"><h2>${name}</h2><p class="note">A browser cannot request a key whose path contains <code>.</code> or <code>..</code> as a part. Use <${Copy} text=${`causeway kv export -datacenter ${quoted(dc)} ${quoted(name)}`} /></p></section>`;
  // An open dialog outlasts a failed read.
  return html`${isListed && html`<section class="panel">
      <h2>${name || 'All keys'} <small>${count(inside.length, 'key')}</small></h2>
      <p class="acts">
        ${writes && name && inside.length > 0 && html`<button type="button" onClick=${() => set('move')}>Copy or rename</button>`}
        ${inside.length > 0 && html`<${Act} act=${save}>Export<//>`}
        ${writes && html`<button type="button" onClick=${() => set('import')}>Import</button>`}
        ${writes && name && inside.length > 0 && html`<button type="button" class="danger" onClick=${() => set('delete')}>Delete</button>`}
      </p>
      <${Changes} dc=${dc} folder=${name} />
    </section>`}
    ${doing === 'move' && html`<${Move} dc=${dc} name=${name} close=${close} />`}
    ${doing === 'import' && html`<${Import} dc=${dc} name=${name} close=${close} />`}
    ${doing === 'delete' && html`<${Delete} dc=${dc} name=${name} keys=${inside} close=${close} />`}`;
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

/** @param {string} text @param {string} name of the file */
function download(text, name) {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob([text], { type: 'application/json' }));
  link.download = name;
  link.click();
  // The browser has begun to read it by then.
  setTimeout(() => URL.revokeObjectURL(link.href), 10_000);
}

/** @param {{dc: string, name: string, keys: string[], close: () => void}} props */
function Delete({ dc, name, keys, close }) {
  const [shown, show] = useState(keys);
  const act = async () => {
    /** @type {string[]} */
    const now = (await readFolder(dc, name, 'keys')).data;
    const added = [...new Set(now).difference(new Set(shown))];
    show(now);
    if (added.length) throw new Error(`Nothing was deleted, because somebody has added ${list(added)}. To delete all, press the button again.`);
    await request('DELETE', `${keyPath(dc, name)}&recurse`);
    arrive(to.keys(dc, name.slice(0, name.lastIndexOf('/', name.length - 2) + 1)), `${name} was deleted with its ${count(now.length, 'key')}.`);
  };
  return html`<${Confirm} title="Delete a prefix" button="Delete" type=${name} close=${close} act=${act}
    text=${html`<code>${name}</code> will be deleted from ${dc} with its ${count(shown.length, 'key')}.`} />`;
}

/** A token may be allowed to write keys that it may not list. @param {unknown} refusal */
function unlisted(refusal) {
  if (refusal instanceof Refusal && refusal.status === 403) return { data: [] };
  throw refusal;
}

/** @param {{dc: string, name: string, close: () => void}} props */
function Move({ dc, name, close }) {
  const [given, setName] = useState(name);
  const [keep, setKeep] = useState(true);
  const [hasLocks, setHasLocks] = useState(false);
  const [endsLocks, setEndsLocks] = useState(false);
  const guest = useGuest();
  const next = given.endsWith('/') || !given ? given : `${given}/`;
  const problem = nameProblem(next);
  const act = async (/** @type {Work} */ work) => {
    work.report('Reading the keys …');
    const [from, there] = await Promise.all([readFolder(dc, name, 'recurse'), readFolder(dc, next, 'recurse').catch(unlisted)]);
    const { sources, writes } = copying(from.data, there.data, name, next);
    const locked = sources.filter((entry) => entry.Session).map((entry) => entry.Key);
    if (!keep && locked.length && !endsLocks) {
      setHasLocks(true);
      throw new Error(`Nothing was changed, because a rename would end the locks on ${list(locked)}.`);
    }
    // Nothing is deleted before all is there.
    await apply(dc, writes, 'copied', work);
    if (!keep) await apply(dc, sources.map(({ Key, ModifyIndex }) => ({ KV: { Verb: 'delete-cas', Key, Index: ModifyIndex } })), 'deleted under their former names', work);
    const hidden = from.filtered || guest ? ` Keys that your permissions hide are still only in ${name}.` : '';
    close();
    arrive(to.keys(dc, next), `${keep ? 'Copied' : 'Moved'} ${count(sources.length, 'key')} from ${name} to ${next}.${hidden}`);
  };
  return html`<${Dialog} title="Copy or rename a prefix" close=${close}>
    <${Field} label="New name" value=${given} set=${setName} />
    ${problem && html`<p class="note warn">${problem}</p>`}
    <${Choice} checked=${keep} set=${setKeep}>Keep <code>${name}</code> as well<//>
    ${hasLocks && !keep && html`<${Choice} checked=${endsLocks} set=${setEndsLocks}>Rename locked keys too, and end their locks<//>`}
    <p class="dim">Existing keys are never replaced. If the operation is interrupted, repeat it to continue.</p>
    <footer><${Act} class="first" act=${act} disabled=${!next || next === name || Boolean(problem)}>${keep ? 'Copy' : 'Rename'}<//></footer>
  <//>`;
}

/** Writes keys of a file, as `causeway kv export` and “Export” make it. @param {{dc: string, name: string, close: () => void}} props */
function Import({ dc, name, close }) {
  const [file, set] = useState({ found: /** @type {Entry[]} */ ([]), indexes: /** @type {Map<string, number>} */ (new Map()), error: '' });
  const preview = async (/** @type {Entry[]} */ found) => set({ found, indexes: await readIndexes(dc, found.map(({ Key }) => Key)), error: '' });
  const look = async (/** @type {any} */ event) => {
    set({ ...file, found: [], error: '' });
    try {
      // There is none if the choice was cancelled.
      const [chosen] = event.target.files;
      if (chosen) await preview(imported(await chosen.text()));
    } catch (error) {
      set({ ...file, found: [], error: messageOf(error) });
    }
  };
  const existing = file.found.map(({ Key }) => Key).filter((key) => file.indexes.get(key));
  const replaced = existing.length;
  const act = async (/** @type {Work} */ work) => {
    const writes = file.found.map(({ Key, Value, Flags }) => ({ KV: { Verb: 'cas', Key, Value, Flags, Index: file.indexes.get(Key) ?? 0 } }));
    try {
      await apply(dc, writes, 'written', work);
    } catch (error) {
      // The next attempt replaces what the dialog shows then. If that cannot be read, it fails again.
      await preview(file.found).catch(() => {});
      throw error;
    }
    close();
    arrive(to.keys(dc, name), `Imported ${count(writes.length, 'key')}.`);
  };
  return html`<${Dialog} title="Import keys" close=${close}>
    <label>File from <code>causeway kv export</code> or “Export”<input type="file" accept=".json,application/json" onChange=${look} /></label>
    ${file.error && html`<p class="note bad" role="alert">${file.error}</p>`}
    ${file.found.length > 0 && html`<p role="status">${count(file.found.length, 'key')}, with the names that they have in the file. ${replaced ? html`<b class="warn">${count(replaced, 'key')} in ${dc} will be replaced: ${list(existing)}.</b>` : 'None of them exists yet.'}</p>`}
    <footer><${Act} class=${replaced ? 'danger' : 'first'} act=${act} disabled=${!file.found.length}>${replaced ? 'Replace and write' : 'Write'}<//></footer>
  <//>`;
}
