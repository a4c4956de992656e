/** What is decided without a page: `node --test`. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { roundTrip } from '../model/coordinates.js';
import { describe } from '../model/changes.js';
import { diff } from '../model/diff.js';
import { datacenters, failingIn, linkLine, linkTone, memory, seesAll } from '../model/federation.js';
import { matcher, sortKey } from '../model/filter.js';
import { byName } from '../model/order.js';
import { causes } from '../model/health.js';
import { batches, bytes, copying, exported, hex, imported, isUnreachable, textOf, tree } from '../model/keys.js';
import { links } from '../model/history.js';
import { drawn, heightFor, layout, LINE, MOST_DRAWN } from '../model/layout.js';
import { admitsHere, remover } from '../model/nodes.js';
import { before, criticalAt } from '../model/past.js';
import { span, trip } from '../model/time.js';
import { parse, to } from '../route.js';

test('every address of Consul opens the page that means the same', () => {
  for (const [path, page] of Object.entries({
    'dc1/services': { page: 'services', dc: 'dc1' },
    'dc1/services/web/instances': { page: 'service', dc: 'dc1', name: 'web' },
    'dc1/services/web/topology': { page: 'service', dc: 'dc1', name: 'web' },
    'dc1/services/web/instances/node-1/web-1/health-checks': { page: 'service', dc: 'dc1', name: 'web' },
    'dc1/nodes': { page: 'nodes', dc: 'dc1' },
    'dc1/nodes/node-1/service-instances': { page: 'node', dc: 'dc1', name: 'node-1' },
    'dc1/kv': { page: 'keys', dc: 'dc1', key: '' },
    'dc1/kv/a/b%20c/': { page: 'keys', dc: 'dc1', key: 'a/b c/' },
    'dc1/kv/a/b/edit': { page: 'keys', dc: 'dc1', key: 'a/b' },
    'dc1/kv/edit/edit': { page: 'keys', dc: 'dc1', key: 'edit' },
    'dc1/kv/a/create': { page: 'keys', dc: 'dc1', key: 'a/', make: true },
    'dc1/acls/tokens': { page: 'access', dc: 'dc1', kind: 'tokens', name: '' },
    'dc1/acls/policies/x': { page: 'access', dc: 'dc1', kind: 'policies', name: 'x' },
    'dc1/acls/auth-methods': { page: 'access', dc: 'dc1', kind: 'auth-methods', name: '' },
    'dc1/overview/server-status': { page: 'datacenter', dc: 'dc1' },
    'dc1/overview/catalog-health': { page: 'now' },
    'dc1/peers/dc2/imported-services': { page: 'datacenter', dc: 'dc2' },
    '~default/dc1/nodes': { page: 'nodes', dc: 'dc1' },
    dc1: { page: 'services', dc: 'dc1' },
    '': { page: 'now' },
  })) {
    assert.deepEqual(parse(path), page, path);
  }
  assert.match(parse('dc1/intentions').why ?? '', /service mesh/);
});

test('an address that is made means what it was made for', () => {
  const odd = 'a b/<é>%2F?#';
  assert.equal(parse(to.service('dc1', odd)).name, odd);
  assert.equal(parse(to.node('dc1', odd)).name, odd);
  for (const key of [odd, 'x/edit', 'x//y', 'create', 'folder/', 'a/create/edit']) assert.equal(parse(to.keys('dc1', key)).key, key);
  assert.deepEqual(parse(to.newKey('dc1', 'a/')), { page: 'keys', dc: 'dc1', key: 'a/', make: true });
});

test('times are said by their largest unit', () => {
  const minute = 60_000;
  assert.deepEqual([0, 42_900, 119_000, 12 * minute, 80 * minute, 26 * 60 * minute, 90 * 24 * 60 * minute].map(span), ['0 s', '42 s', '1 min', '12 min', '1 h 20 min', '1 d 2 h', '90 d']);
  assert.deepEqual([230, 2300, 37_400].map(trip), ['0.2 ms', '2.3 ms', '37 ms']);
});

test('a search has all words in any order', () => {
  const matches = matcher('Web -old v2');
  assert.deepEqual(['v2 web', 'web', 'web v2 old'].map(matches), [true, false, false]);
  assert.ok(matcher(' - ')('anything'));
  assert.deepEqual(['web-10', 'web-2'].sort(byName), ['web-2', 'web-10']);
  assert.ok(sortKey('api') < sortKey('Web-2') && sortKey('Web-2') < sortKey('web-10'));
});

const check = (more) => ({ Node: 'n1', CheckID: 'c', Name: 'HTTP', Status: 'critical', Notes: '', Output: 'refused', ServiceID: 'web-1', ServiceName: 'web', ...more });

test('a node that does not answer is one line, whatever runs on it', () => {
  const dead = check({ CheckID: 'serfHealth', ServiceID: '', ServiceName: '', StatusTime: '2026-01-01T00:00:00Z' });
  const found = causes('dc1', [check({}), check({ ServiceID: 'db-1', ServiceName: 'db' }), dead, check({ Node: 'n2' }), check({ Node: 'n3' })]);
  assert.deepEqual(found.map(({ service, node, instances, what }) => [service, node, instances, what]), [
    [undefined, 'n1', 2, 'does not answer'],
    ['web', undefined, 2, 'check “HTTP” is critical'],
  ]);
  assert.equal(found[0].since, Date.parse('2026-01-01T00:00:00Z'));
});

test('a change is said with what was before', () => {
  const health = { Index: 9, Kind: 'health', Node: 'a', ServiceName: 'web', Was: 'passing', Status: 'critical', Output: 'refused\nmore', Time: '1970-01-01T00:00:01Z' };
  assert.deepEqual(describe(health), { tone: 'bad', node: 'a', service: 'web', text: 'critical, was passing', output: 'refused', at: 1000 });
  assert.equal(describe({ ...health, Was: '' }).text, 'critical');
  assert.equal(describe({ ...health, Was: 'critical', Status: '' }).text, 'check removed, was critical');
  const off = { ...health, CheckID: '_service_maintenance:web-1', Output: '' };
  const told = [describe({ ...off, Was: '' }), describe({ ...off, Was: 'critical', Status: '' })];
  assert.deepEqual(told.map(({ tone, text }) => [tone, text]), [['off', 'went into maintenance'], ['good', 'came out of maintenance']]);
  const gone = describe({ Index: 9, Kind: 'registration', Action: 'removed', Node: 'a', ServiceName: '' });
  assert.deepEqual([gone.text, gone.at], ['deregistered', undefined]);
});

test('maintenance is no failure', () => {
  const [cause] = causes('dc1', [check({ CheckID: '_service_maintenance:web-1', Notes: 'new disk', Output: '' })]);
  assert.deepEqual([cause.tone, cause.what, cause.output], ['off', 'is in maintenance', 'new disk']);
});

test('an instance is removed where it stays removed', () => {
  const alive = check({ CheckID: 'serfHealth', Status: 'passing' });
  const node = { Node: 'n1', Address: '' };
  assert.deepEqual([remover(node, [alive], 'n1'), remover(node, [alive], 'n2'), remover(node, [], 'n2')], ['agent', 'elsewhere', 'catalog']);
});

const site = (name, more = {}) => ({
  Datacenter: name, Local: name === 'dc1', State: 'linked', SinceMs: 60_000, RttUs: 2300, Path: 'quic', LastError: '', Neighbours: ['dc1'], Candidates: [], Links: [], ...more,
});

test('a relay is named before it is dialled', () => {
  const [dc] = datacenters([site('dc2', { Path: 'relay via dc3, when asked for' })], memory(), 0);
  assert.equal(linkLine(dc), 'relay via dc3 2.3 ms');
});

test('a datacenter without a summary is asked what fails, and one that refuses is not taken for well', () => {
  const of = (more) => failingIn(datacenters([site('dc2', more)], memory(), 0)[0]);
  const counted = { Services: 1, Instances: 3, Passing: 2, Warning: 0, Critical: 1, Index: 1, Digest: '' };
  assert.deepEqual([of({ Catalogue: counted }), of({}), of({ State: 'unreachable' })], [['critical'], ['critical', 'warning'], []]);
  assert.deepEqual([[{ status: 200 }, undefined], [{ status: 200 }, { status: 403 }], [{ status: 200, filtered: true }]].map(seesAll), [true, false, false]);
});

test('with access control datacenters are admitted and removed by the command, which takes care of their tokens', () => {
  const at = (gateway, acls) => admitsHere(gateway, { node: 'gate-1', acls });
  assert.deepEqual([at('gate-1', false), at('gate-1', true), at('gate-2', false), at(undefined, false)], [true, false, false, false]);
});

test('a datacenter that is cut off keeps its place', () => {
  const known = memory();
  datacenters([site('dc1'), site('dc2')], known, 0);
  const [, cut] = datacenters([site('dc1'), site('dc2', { State: 'unreachable', Neighbours: [] })], known, 1000);
  assert.deepEqual([cut.neighbours, linkTone(cut), linkLine(cut)], [['dc1'], 'bad', 'unreachable for 1 min']);
});

test('a way is worse than usual for an hour after it was taken', () => {
  const link = (ms) => ({ Chosen: true, ID: 1, Gateway: 'g', Transport: 'tcp', FallbackMs: ms, FallbackReason: 'quic: no answer to probes' });
  const line = (ms) => {
    const [dc] = datacenters([site('dc2', { Path: 'tcp', Links: [link(ms)] })], memory(), 0);
    return [linkTone(dc), linkLine(dc)];
  };
  assert.deepEqual(line(720_000), ['warn', 'tcp 2.3 ms for 12 min']);
  assert.deepEqual(line(7_200_000), ['good', 'tcp 2.3 ms']);
  assert.deepEqual(line(undefined), ['good', 'tcp 2.3 ms']);
});

const time = (second) => new Date(second * 1000).toISOString();
const change = (second, was, state, more = {}) => ({ Time: time(second), Datacenter: 'dc2', Was: was, WasPath: '', State: state, Path: '', Reason: '', ...more });
const outage = {
  Since: time(0),
  Changes: [
    change(0, '', 'linked', { Path: 'quic' }),
    change(100, 'linked', 'linked', { WasPath: 'quic', Path: 'tcp', Reason: 'no answer to probes' }),
    change(200, 'linked', 'unreachable', { WasPath: 'tcp', Reason: 'refused' }),
    change(222, 'unreachable', 'linked', { Path: 'relay via dc3' }),
  ],
};

test('an outage is still told when it is over', () => {
  assert.deepEqual(links(outage).map(({ tone, text, output }) => [tone, text, output]), [
    ['good', 'reconnected over relay via dc3 after 22 s', ''],
    ['bad', 'became unreachable', 'refused'],
    ['warn', 'switched from quic to tcp', 'no answer to probes'],
  ]);
});

test('the time in which a gateway did not run is no outage', () => {
  const Changes = [change(10, 'linked', 'unreachable'), change(70, '', 'unreachable'), change(70, 'unreachable', 'linked', { Path: 'quic' })];
  assert.deepEqual(links({ Changes }).map(({ tone, text }) => [tone, text]), [['good', 'reconnected over quic'], ['none', 'was not watched for 1 min']]);
});

test('the map of a time is that of the last change before it', () => {
  const all = datacenters([site('dc1'), site('dc2', { Path: 'relay via dc3' })], memory(), 0);
  const at = (second) => {
    const dc = before(all, outage, second * 1000, () => 2).find(({ local }) => !local);
    return dc && [linkTone(dc), linkLine(dc), dc.catalog?.critical];
  };
  assert.deepEqual([50, 130, 210, 300].map(at), [
    ['good', 'quic', 2], ['warn', 'tcp for 30 s', 2], ['bad', 'unreachable for 10 s', 2], ['good', 'relay via dc3', 2],
  ]);
  assert.equal(at(-1), undefined, 'nobody knew it yet');
});

test('checks that failed at a time are those of now without what happened since', () => {
  const health = (second, id, was, status) => ({ Index: second, Kind: 'health', Time: time(second), Node: 'n1', CheckID: id, Was: was, Status: status });
  const journal = [health(10, 'a', 'passing', 'critical'), health(20, 'b', 'critical', 'passing'), health(30, 'a', 'critical', 'passing'), health(40, 'c', 'passing', 'critical')];
  const at = (second, whole = true) => criticalAt([{ Node: 'n1', CheckID: 'c' }], journal, whole, second * 1000);
  assert.deepEqual([5, 15, 25, 35, 45].map((second) => at(second)), [1, 2, 1, 0, 1]);
  assert.deepEqual([at(5, false), at(15, false)], [undefined, 2]);
});

test('loss is that of the last minute', () => {
  const known = memory();
  const at = (now, sent, lost) => datacenters([site('dc2', { Links: [{ Chosen: true, ID: 1, Gateway: 'g', Transport: 'quic', SentPackets: sent, LostPackets: lost }] })], known, now)[0].loss;
  assert.deepEqual([at(0, 10_000, 5000), at(10_000, 10_200, 5010), at(71_000, 11_200, 5010)], [0, 0.05, 0]);
});

test('no two labels at the rim touch, and nothing moves when one is cut off', () => {
  for (const [count, width, height] of [[9, 900, 400], [50, 1230, 640], [200, 1230, 640]]) {
    const all = Array.from({ length: count }, (_, i) => ({ name: `dc${i}`, neighbours: i < 3 ? Array.from({ length: count - 3 }, (_, k) => `dc${k + 3}`).filter((_, k) => k % 3 === i) : [`dc${i % 3}`] }));
    const high = Math.max(height, heightFor(count));
    const places = layout(all, width, high);
    for (const side of ['left', 'right']) {
      const lines = [...places.values()].filter((place) => place.label === side).map((place) => place.y).sort((a, b) => a - b);
      lines.forEach((y, i) => assert.ok(i === 0 || y - lines[i - 1] >= LINE * 0.9, `${count}: ${y - lines[i - 1]}`));
    }
    assert.equal(places.size, count);
    assert.ok([...places.values()].every(({ x, y }) => x > 0 && x < width && y > 0 && y < high));
    assert.deepEqual(layout([...all].reverse(), width, high), places);
  }
});

test('hubs that all others link to stand apart, and a lost link moves nothing', () => {
  const hubs = ['a', 'b', 'c'];
  const leaves = Array.from({ length: 47 }, (_, i) => `dc${i}`);
  const places = (lost) => {
    const links = (name, others) => ({ name, neighbours: others.filter((other) => ![name, other].every((end) => lost.includes(end))) });
    return layout([...hubs.map((name) => links(name, leaves)), ...leaves.map((name) => links(name, hubs))], 332, 486);
  };
  const inside = hubs.map((name) => places([]).get(name)).sort((a, b) => a.y - b.y);
  inside.forEach(({ y, room }, i) => assert.ok(room > 100 && (i === 0 || y - inside[i - 1].y > 3 * LINE), JSON.stringify(inside)));
  assert.deepEqual(places(['a', 'dc7']), places([]));
});

test('a difference has every line of both texts', () => {
  const [before, after] = ['a\nb\nc\nd', 'a\nx\nc\nd\ne'];
  const lines = diff(before, after);
  assert.deepEqual(lines.map(({ kind, text }) => `${kind} ${text}`), ['same a', 'old b', 'new x', 'same c', 'same d', 'new e']);
  assert.deepEqual(diff('', 'a'), [{ kind: 'new', text: 'a' }]);
  assert.equal(diff('a\n'.repeat(5000), `b\n${'c\n'.repeat(5000)}`).length, 10_002);
});

test('keys are a tree', () => {
  const keys = ['a/', 'a/b/c', 'a/b/d', 'a/e', 'f', 'g/h'];
  const rows = tree(keys, (folder) => folder === 'a/');
  assert.deepEqual(rows.map(({ key, name, depth, count }) => [key, name, depth, count]), [['a/', 'a/', 0, 3], ['a/b/', 'b/', 1, 2], ['a/e', 'e', 1, 0], ['f', 'f', 0, 0], ['g/', 'g/', 0, 1]]);
  assert.deepEqual(['a/../b', './a', 'a..b/c'].map(isUnreachable), [true, true, false]);
});

test('a value that is no text is shown as bytes', () => {
  assert.equal(textOf(bytes(btoa('{"a":1}\n'))), '{"a":1}\n');
  assert.equal(textOf(bytes('AAEC/w==')), undefined);
  assert.match(hex(bytes('AAFB')), /^0000 {2}00 01 41 .* \.\.A$/);
  assert.equal(textOf(bytes(null)), '');
});

test('round trips are those of the coordinates', () => {
  const at = (x) => ({ Vec: [x, 0], Height: 0.001, Adjustment: 0 });
  assert.equal(Math.round(roundTrip(at(0), at(0.003))), 5000);
});

test('a folder of any size goes in transactions that servers take', () => {
  const set = (Key, Value = '') => ({ KV: { Verb: 'set', Key, Value } });
  const sizes = (all) => batches(all).map((some) => some.length);
  assert.deepEqual(sizes([]), []);
  assert.deepEqual(sizes(Array.from({ length: 150 }, (_, i) => set(`k${i}`))), [64, 64, 22]);
  assert.deepEqual(sizes([set('a'), set('large', 'x'.repeat(600_000)), set('b', 'x'.repeat(300_000)), set('c', 'x'.repeat(300_000))]), [1, 1, 1, 1]);
});

test('copying a folder goes on where it broke off, and replaces nothing', () => {
  const entry = (Key, Value = 'eA==', Flags = 0) => ({ Key, Value, Flags, ModifyIndex: 1 });
  const left = (...args) => copying(...args).writes.map(({ KV }) => KV.Key);
  const from = [entry('a/1'), entry('a/2', null)];
  assert.deepEqual(left(from, [], 'a/', 'b/'), ['b/1', 'b/2']);
  assert.deepEqual(left(from, [entry('b/1'), entry('b/other')], 'a/', 'b/'), ['b/2']);
  assert.deepEqual(copying(from, [entry('b/1'), entry('b/2', '')], 'a/', 'b/'), { sources: from, writes: [] });
  for (const other of [entry('b/1', 'eQ=='), entry('b/1', 'eA==', 7)]) assert.throws(() => left(from, [other], 'a/', 'b/'), /b\/1 already/);
  // Into itself: the copies of the last try are neither copied nor deleted.
  const inner = copying([...from, entry('a/b/1')], [entry('a/b/1')], 'a/', 'a/b/');
  assert.deepEqual([inner.sources, inner.writes.map(({ KV }) => KV.Key)], [from, ['a/b/2']]);
  // Out of itself: a/b/1 would count as the copy of a/b/b/1, and then be deleted.
  const nested = [entry('a/b/1'), entry('a/b/b/1')];
  assert.throws(() => left(nested, nested, 'a/b/', 'a/'), /a\/b\/1 already/);
});

test('a file of keys is read as it was written, and says what is wrong with it', () => {
  const entries = [{ Key: 'a/b', Value: 'eA==', Flags: 7, ModifyIndex: 9 }, { Key: 'empty', Value: null, Flags: 0, ModifyIndex: 3 }];
  assert.deepEqual(imported(exported(entries)), [{ Key: 'a/b', Value: 'eA==', Flags: 7, ModifyIndex: 0 }, { Key: 'empty', Value: '', Flags: 0, ModifyIndex: 0 }]);
  for (const [text, why] of [['{', /not valid JSON/], ['{}', /no list/], ['[{"value":""}]', /Entry 1 .* no "key"/], ['[{"key":"a","value":"?"}]', /base64/], ['[{"key":"a","value":"","flags":-1}]', /flags/]]) {
    assert.throws(() => imported(text), why);
  }
});

test('a map of a thousand datacenters shows ours, the hub and the failing ones', () => {
  const spokes = Array.from({ length: 1000 }, (_, n) => ({ name: `s${999 - n}`, neighbours: ['z'] }));
  const all = [...spokes, { name: 'z', neighbours: spokes.map(({ name }) => name) }];
  const names = drawn(all, ({ name }) => Number(name === 's700')).map(({ name }) => name);
  assert.equal(names.length, MOST_DRAWN);
  assert.deepEqual([names[0], names[1], names.at(-1)], ['s999', 's700', 'z']);
});
