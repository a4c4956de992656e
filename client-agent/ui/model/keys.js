/** Keys as a tree, and their values. Pure. */

import { parse, stringify } from './json.js';

/** @typedef {{key: string, name: string, depth: number, folder: boolean, open: boolean, count: number}} Row */

/**
 * Rows of the tree: folders that are open show what is in them.
 * @param {string[]} keys sorted
 * @param {(folder: string) => boolean} isOpen
 * @returns {Row[]}
 */
export function tree(keys, isOpen) {
  /** @type {Row[]} */
  const rows = [];
  walk(keys, 0, keys.length, '', 0);
  return rows;

  /** @param {string[]} keys @param {number} from @param {number} end @param {string} prefix @param {number} depth */
  function walk(keys, from, end, prefix, depth) {
    let at = from;
    while (at < end) {
      const key = keys[at];
      const slash = key.indexOf('/', prefix.length);
      if (slash < 0) {
        // A folder may be a key, too: it is shown as what it holds.
        if (key !== prefix) rows.push({ key, name: key.slice(prefix.length), depth, folder: false, open: false, count: 0 });
        at += 1;
        continue;
      }
      const folder = key.slice(0, slash + 1);
      const next = after(keys, at, end, folder);
      const open = isOpen(folder);
      rows.push({ key: folder, name: folder.slice(prefix.length), depth, folder: true, open, count: next - at - (key === folder ? 1 : 0) });
      if (open) walk(keys, at, next, folder, depth + 1);
      at = next;
    }
  }
}

/** The first place whose key does not begin with `folder`. @param {string[]} keys @param {number} from @param {number} end @param {string} folder */
function after(keys, from, end, folder) {
  let [low, high] = [from, end];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (keys[middle].startsWith(folder)) low = middle + 1;
    else high = middle;
  }
  return low;
}

/** Whether the address of a key is another in a browser, which resolves `.` and `..` as in a path. @param {string} key */
export const isUnreachable = (key) => key.split('/').some((part) => part === '.' || part === '..');

/** The reason why nobody could open a key of this name; empty if there is none. @param {string} key */
export function nameProblem(key) {
  if (key.startsWith('/')) return 'A name cannot begin with a slash.';
  if (isUnreachable(key)) return 'A name cannot have “.” or “..” between its slashes.';
  if (key !== key.trim()) return 'The name begins or ends with a space, which nobody would see.';
  return /\p{Cc}/u.test(key) ? 'A name cannot contain control characters.' : '';
}

/** @param {string | null} base64 */
export function bytes(base64) {
  return Uint8Array.from(atob(base64 ?? ''), (character) => character.charCodeAt(0));
}

/** The text of a value; `undefined`: it is none. @param {Uint8Array} value */
export function textOf(value) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(value);
    return /[\0-\x08\x0e-\x1f]/.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** The first bytes of a value that is no text. @param {Uint8Array} value */
export function hex(value) {
  const lines = [];
  for (let at = 0; at < Math.min(value.length, 512); at += 16) {
    const part = [...value.slice(at, at + 16)];
    const shown = part.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(4, '0')}  ${part.map((byte) => byte.toString(16).padStart(2, '0')).join(' ').padEnd(47)}  ${shown}`);
  }
  return lines.join('\n');
}

/** Operations that a transaction takes, and most bytes of it. */
const MOST = 64;
const BYTES = 500_000;

/** @param {Operation} operation */
const sizeOf = ({ KV: { Key: key, Value: value } }) => 3 * key.length + (value?.length ?? 0) + 100;

/** Whether no transaction takes it. @param {Operation} operation */
export const isTooLarge = (operation) => sizeOf(operation) > BYTES;

/** Transactions for any number of operations. One that is too large goes alone. @param {Operation[]} all */
export function batches(all) {
  /** @type {Operation[][]} */
  const found = [];
  let size = Infinity;
  for (const one of all) {
    const own = sizeOf(one);
    if (size + own > BYTES || found[found.length - 1].length === MOST) {
      found.push([]);
      size = 0;
    }
    found[found.length - 1].push(one);
    size += own;
  }
  return found;
}

/**
 * What is left to do to copy a folder. A key that has its copy already is skipped, so that a try goes on where the last one broke off.
 * @param {Entry[]} from entries of the folder `name`
 * @param {Entry[]} there entries of the folder `next`
 * @param {string} name @param {string} next
 * @returns {{sources: Entry[], writes: Operation[]}}
 * @throws where another key has the name of a copy
 */
export function copying(from, there, name, next) {
  // A folder that is copied into itself holds the copies, too.
  const sources = next.startsWith(name) ? from.filter(({ Key }) => !Key.startsWith(next)) : from;
  const own = new Set(sources.map(({ Key }) => Key));
  const found = new Map(there.map((entry) => [entry.Key, entry]));
  const writes = sources.flatMap(({ Key: source, Value, Flags }) => {
    const Key = next + source.slice(name.length);
    const other = found.get(Key);
    if (!other) return [{ KV: { Verb: 'cas', Key, Value, Flags, Index: 0 } }];
    // A source is nobody's copy: renaming deletes it.
    if (!own.has(Key) && (other.Value ?? '') === (Value ?? '') && other.Flags === Flags) return [];
    throw new Error(`The key ${Key} already exists, and is not a copy of ${source}. Nothing was changed.`);
  });
  return { sources, writes };
}

/** The file that `causeway kv export` makes. @param {Entry[]} entries */
export const exported = (entries) => `${stringify(entries.map(({ Key: key, Flags: flags, Value: value }) => ({ key, flags, value: value ?? '' })), '\t')}\n`;

/** Entries of such a file. @param {string} text @returns {Entry[]} */
export function imported(text) {
  /** @type {any} */
  let all;
  try {
    all = parse(text);
  } catch (error) {
    throw new Error(`The file is not valid JSON: ${error instanceof Error ? error.message : error}`);
  }
  if (!Array.isArray(all) || !all.length) throw new Error('The file has no list of keys.');
  const names = new Set();
  return all.map((one, i) => {
    const { key, flags = 0, value } = one ?? {};
    const wrong = typeof key !== 'string' || !key ? 'no "key"' : typeof value !== 'string' || !isBase64(value) ? 'no "value" in base64' : !areFlags(flags) ? 'no whole number in "flags"' : '';
    if (wrong) throw new Error(`Entry ${i + 1} of the file has ${wrong}.`);
    if (names.has(key)) throw new Error(`The file has the key ${key} twice.`);
    names.add(key);
    return { Key: key, Value: value, Flags: flags, ModifyIndex: 0 };
  });
}

/** @param {any} flags */
const areFlags = (flags) => (typeof flags === 'bigint' || Number.isSafeInteger(flags)) && flags >= 0 && flags < 2n ** 64n;

/** @param {string} text */
function isBase64(text) {
  try {
    atob(text);
    return true;
  } catch {
    return false;
  }
}
