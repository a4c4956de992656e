/** What a tab is told by the hub: answers of the API that stay current. */

import { useEffect, useState } from '../ui.js';
import { Hub, keyOf } from './hub.js';
import { useToken } from './token.js';

/** Answers that are kept for pages to which somebody goes back. */
const KEPT = 200;
/** Milliseconds between messages that say this tab is still there, and until a hidden one wants nothing. */
const BEAT = 15_000;
const HIDDEN = 5_000;

/** @type {Map<string, Answer>} */
const answers = new Map();
/** What is wanted, and by whom. @type {Map<string, {want: Omit<Want, 'have'>, readers: Set<() => void>}>} */
const wanted = new Map();

export const inDc = (/** @type {string} */ name) => `dc=${encodeURIComponent(name)}`;

/** @param {{data: {key: string, answer: Answer}}} message */
function hear({ data: { key, answer } }) {
  if (answers.get(key)?.id === answer.id) return;
  answers.delete(key);
  answers.set(key, answer);
  for (const old of answers.keys()) {
    if (answers.size <= KEPT) break;
    if (!wanted.has(old)) answers.delete(old);
  }
  wanted.get(key)?.readers.forEach((reader) => reader());
}

/** In a worker for all tabs or, where the browser has none such, in this one. */
function connect() {
  const alone = () => {
    const { port1, port2 } = new MessageChannel();
    new Hub().connect(port1);
    return port2;
  };
  if (!('SharedWorker' in window)) return alone();
  const url = new URL('./worker.js', import.meta.url).href;
  // The content policy lets this name alone make addresses of scripts.
  const policy = /** @type {any} */ (window).trustedTypes?.createPolicy('worker', { createScriptURL: () => url });
  const worker = new SharedWorker(policy ? policy.createScriptURL(url) : url, { type: 'module', name: 'causeway' });
  worker.onerror = () => attach(alone());
  return worker.port;
}

/** @type {MessagePort} */
let hub;
/** @param {MessagePort} port */
function attach(port) {
  hub = port;
  hub.onmessage = hear;
  say();
}

let pending = false;
let visible = true;
/** Tells the hub all that is wanted, once for all that changes together. */
function say() {
  if (pending) return;
  pending = true;
  queueMicrotask(() => {
    pending = false;
    const wants = visible ? [...wanted].map(([key, { want }]) => ({ ...want, have: answers.get(key)?.id })) : [];
    hub.postMessage(wants);
  });
}

attach(connect());
setInterval(say, BEAT);
let hiding = 0;
document.addEventListener('visibilitychange', () => {
  clearTimeout(hiding);
  if (document.visibilityState === 'hidden') {
    hiding = setTimeout(() => {
      visible = false;
      say();
    }, HIDDEN);
  } else {
    visible = true;
    say();
  }
});
addEventListener('pagehide', () => hub.postMessage([]));
addEventListener('pageshow', say);

/**
 * Answers to reads of the API, in their order; missing ones are `undefined` until they come. The component is drawn again when one
 * changes.
 * @param {Follow[]} follows
 * @returns {(Answer | undefined)[]}
 */
export function useReads(follows) {
  const [, draw] = useState(0);
  const token = useToken();
  const wants = follows.map((follow) => ({ ...follow, token }));
  useEffect(() => {
    const reader = () => draw((n) => n + 1);
    for (const want of wants) {
      const key = keyOf(want);
      const entry = wanted.get(key) ?? { want, readers: new Set() };
      entry.want = want;
      entry.readers.add(reader);
      wanted.set(key, entry);
    }
    say();
    return () => {
      for (const want of wants) {
        const key = keyOf(want);
        wanted.get(key)?.readers.delete(reader);
        if (!wanted.get(key)?.readers.size) wanted.delete(key);
      }
      say();
    };
  }, [JSON.stringify(wants)]);
  return wants.map((want) => answers.get(keyOf(want)));
}

/** One of them. @param {string} path empty: nothing is read @param {Omit<Follow, 'path'>} [how] @returns {Answer | undefined} */
export function useRead(path, how) {
  return useReads(path ? [{ path, ...how }] : [])[0];
}

let writes = '';
/** @type {Set<(writes: string) => void>} */
const writeReaders = new Set();

/** Reports that this tab changed something that is polled, so that it is read again at once. */
export function wrote() {
  writes = String(Math.random());
  writeReaders.forEach((reader) => reader(writes));
}

/** A `version` that changes with each call of `wrote`. */
export function useWrites() {
  const [, draw] = useState(writes);
  useEffect(() => {
    writeReaders.add(draw);
    return () => writeReaders.delete(draw);
  }, []);
  return writes;
}

/** Changes of a journal that are remembered. */
const CHANGES = 500;

/** A datacenter's journal, which sends what changed and no list again. @param {string} kinds separated by commas; empty: nothing is read @param {string} [query] more of the request */
export const useJournal = (kinds, query = '') => useRead(kinds && `/v1/changes?kind=${kinds}${query}`, { grows: CHANGES });

/** What a journal has told; `undefined`: there is none, or not yet. @param {Answer | undefined} answer @returns {Journal | undefined} */
export const toldBy = (answer) => (answer?.error === undefined ? answer?.data : undefined);
