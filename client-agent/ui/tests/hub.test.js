/** The hub against agents that are made up: what it asks, and how often. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { Hub } from '../data/hub.js';

/** The hub's own timers do not keep the test alive. */
const soon = globalThis.setTimeout;
globalThis.setTimeout = /** @type {any} */ ((...timer) => soon(...timer).unref());

/** An agent that answers as told; a request that gets `undefined` waits for ever. @param {(path: string) => [string, object] | undefined} answer */
function agent(answer) {
  /** What was asked, and how many requests wait. */
  const asked = Object.assign([], { open: 0 });
  globalThis.fetch = (path, { signal }) => {
    asked.push(path);
    const found = answer(path);
    if (found) return Promise.resolve(new Response(found[0], { headers: { 'Content-Type': 'application/json', ...found[1] } }));
    asked.open += 1;
    return new Promise((_, reject) => signal.addEventListener('abort', () => ((asked.open -= 1), reject(signal.reason))));
  };
  return asked;
}

/** A tab that wants these, with what it was told. @param {(string | object)[]} paths, or all of what is wanted @param {string} [version] */
function tab(paths, version) {
  const told = new Map();
  const port = { onmessage: (_) => {}, postMessage: ({ key, answer }) => told.set(key.trim(), answer) };
  new Hub().connect(port);
  const want = (all, version) => port.onmessage({ data: all.map((one) => ({ token: '', version, ...(typeof one === 'string' ? { path: one } : one) })) });
  want(paths, version);
  return { told, want };
}

/** Waits for a condition, two minutes at most. @param {() => boolean} condition */
async function until(condition) {
  const end = Date.now() + 120_000;
  while (!condition()) {
    assert.ok(Date.now() < end, `never: ${condition}`);
    await new Promise((next) => soon(next, 5));
  }
}

test('few reads wait, whatever is followed', async () => {
  const paths = Array.from({ length: 8 }, (_, i) => `/v1/${i}`);
  const asked = agent((path) => (path.includes('index=') ? undefined : ['1', { 'X-Consul-Index': '7' }]));
  const { told, want } = tab(paths);
  await until(() => told.size === 8 && asked.open >= 4);
  assert.equal(asked.open, 4);
  want([]);
});

test('slow reads leave a connection to the quick ones', async () => {
  const slow = Array.from({ length: 8 }, (_, i) => ({ path: `/v1/slow/${i}`, every: 60_000, isSlow: true }));
  const asked = agent((path) => (path.includes('slow') ? undefined : ['1', {}]));
  const { told, want } = tab([...slow, '/v1/quick']);
  await until(() => told.has('/v1/quick'));
  assert.equal(asked.open, 4);
  want([]);
});

test('what answers at once where it should wait is not asked in a circle', async () => {
  const asked = agent(() => ['1', { 'X-Consul-Index': '7' }]);
  const { told, want } = tab(['/v1/hasty', '/v1/other']);
  await until(() => told.size === 2 && asked.length >= 4);
  // Time for a hundred more, if nothing held them.
  await until(((from) => () => Date.now() - from > 500)(Date.now()));
  assert.deepEqual(asked.toSorted(), ['/v1/hasty', '/v1/hasty?index=7&wait=55s', '/v1/other', '/v1/other?index=7&wait=55s']);
  want([]);
});

test('what is measured is told anew after a while, and what is rarely another not waited for', async () => {
  const asked = agent((path) => (path.includes('index=') ? undefined : ['1', { 'X-Consul-Index': '7' }]));
  const { told, want } = tab([{ path: '/v1/links', wait: 10 }, { path: '/v1/config', every: 60_000 }]);
  await until(() => told.size === 2 && asked.length === 3);
  assert.deepEqual(asked.toSorted(), ['/v1/config', '/v1/links', '/v1/links?index=7&wait=10s']);
  want([]);
});

test('what a journal adds is kept with what it said before', async () => {
  const journal = (...all) => JSON.stringify({ CompleteAfter: 0, Changes: all.map((Index) => ({ Index })) });
  const more = [[journal(8), { 'X-Consul-Index': '8' }], [journal(), { 'X-Consul-Index': '9' }]];
  const asked = agent((path) => (path.includes('index=') ? more.shift() : [journal(6, 7), { 'X-Consul-Index': '7' }]));
  const { told, want } = tab([{ path: '/v1/changes', grows: 300 }]);
  await until(() => told.get('/v1/changes')?.data.Changes.at(-1).Index === 8 && !more.length);
  assert.deepEqual(told.get('/v1/changes').data.Changes.map(({ Index }) => Index), [6, 7, 8]);
  assert.deepEqual(asked.slice(0, 2), ['/v1/changes?limit=50', '/v1/changes?index=7&wait=55s&limit=300']);
  want([]);
});

test('what is followed instead of renewed is read at once', async () => {
  const asked = agent((path) => (path.includes('index=') ? undefined : ['1', { 'X-Consul-Index': '7' }]));
  const { told, want } = tab([{ path: '/v1/list', every: 60_000 }], 'one');
  await until(() => told.size === 1);
  want(['/v1/list']);
  await until(() => asked.length === 3);
  assert.deepEqual(asked.slice(), ['/v1/list', '/v1/list', '/v1/list?index=7&wait=55s']);
  want([]);
});

test('what is followed of a datacenter is read at once when that is cut off', async () => {
  let State = 'linked';
  const sites = () => JSON.stringify({ Sites: [{ Datacenter: 'dc2', State }] });
  const asked = agent((path) => (path.includes('index=') ? undefined : [path.includes('list') ? '1' : sites(), { 'X-Consul-Index': '7' }]));
  const { told, want } = tab([{ path: '/v1/internal/federation', every: 10 }, '/v1/list?dc=dc2', '/v1/list?dc=dc3']);
  await until(() => told.size === 3 && asked.open === 2);
  const lists = () => asked.filter((path) => path.startsWith('/v1/list')).slice(4);
  assert.deepEqual(lists(), []);
  State = 'unreachable';
  // Its answer does not say so yet, and is no reason to wait for a change.
  await until(() => lists().length === 2);
  assert.deepEqual(lists(), ['/v1/list?dc=dc2', '/v1/list?dc=dc2']);
  State = 'linked';
  await until(() => lists().includes('/v1/list?dc=dc2&index=7&wait=55s'));
  want([]);
});

test('what was known stays while nobody answers', async () => {
  let up = true;
  agent(() => {
    if (up) return ['[1]', {}];
    throw new Error('refused');
  });
  const { told, want } = tab(['/v1/list'], 'one');
  await until(() => told.has('/v1/list'));
  assert.deepEqual([told.get('/v1/list').data, told.get('/v1/list').asOf], [[1], undefined]);
  up = false;
  want(['/v1/list'], 'two');
  await until(() => told.get('/v1/list').error);
  assert.deepEqual(told.get('/v1/list').data, [1]);
  assert.ok(told.get('/v1/list').asOf <= Date.now());
  want([]);
});

test('a version that changes during a read is read again', async () => {
  let state = 1;
  agent(() => [`${state}`, {}]);
  const wanted = [{ path: '/v1/list', every: 600_000 }];
  const { told, want } = tab(wanted, 'one');
  state = 2;
  want(wanted, 'two');
  await until(() => told.get('/v1/list')?.data === 2);
  want([]);
});
