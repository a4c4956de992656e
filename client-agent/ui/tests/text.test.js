/** Edits and exports leave all other bytes as they are. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { parse, stringify } from '../model/json.js';
import { exported, imported } from '../model/keys.js';
import { isExported } from '../model/rights.js';
import { edited, opened, stored } from '../model/text.js';

test('an edit anywhere in a random text changes nothing around it', () => {
  const PARTS = ['a', 'a', 'b', '\r\n', '\n', '\ra', '😀'];
  for (let seed = 1; seed <= 5000; seed += 1) {
    let state = seed;
    const below = (limit) => (state = (state * 48_271) % 2_147_483_647) % limit;
    const random = (most) => Array.from({ length: below(most) }, () => PARTS[below(PARTS.length)]).join('');
    // A browser reports a deletion and an insertion as one input only if text was selected.
    const [head, tail, removed, typed] = [random(9), random(9), random(4), ['', 'x', 'x\n'][below(3)]];
    const [front, back] = [opened(head).shown + typed, opened(tail).shown];
    const after = stored(edited(opened(head + removed + tail), front + back, front.length));
    assert.ok(after.startsWith(head) && after.endsWith(tail) && opened(after).shown === front + back, `seed ${seed}: ${JSON.stringify([head, removed, tail, after])}`);
  }
});

test('a new line ends like its neighbours', () => {
  assert.equal(stored(edited(opened('a=1\r\nb=2\r\n'), 'a=1\nb=2\nc=3\n', 12)), 'a=1\r\nb=2\r\nc=3\r\n');
});

test('flags keep their 64 bits through a response, a file and a request', () => {
  const entries = parse('[{"Key": "lock", "Flags": 3304740253564472344, "Value": ""}]');
  assert.equal(stringify(imported(exported(entries))[0].Flags), '3304740253564472344');
  assert.throws(() => imported('[{"key": "a", "value": "", "flags": 18446744073709551616}]'), /flags/);
});

test('a write to another datacenter needs an export of that operation and that key', () => {
  const allows = (rule, key) => isExported({ Open: false, Rules: [{ KV: ['app/'], Operations: ['read', 'write'], ...rule }] }, 'key', key);
  assert.deepEqual([allows({}, 'app/a'), allows({}, 'b'), allows({ Operations: ['read'] }, 'app/a'), allows({ Methods: ['health'] }, 'app/a')], [true, false, false, false]);
  assert.deepEqual([allows({}, ''), allows({}, 'ap')], [true, false]);
});
