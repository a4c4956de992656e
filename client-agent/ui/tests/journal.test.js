/** Lists that are kept current by what a journal tells. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { latest } from '../model/changes.js';
import { checksAfter, grown, incomplete, since } from '../model/journal.js';
import { changedSince, updated } from '../model/services.js';

const journal = (CompleteAfter, ...all) => ({ CompleteAfter, Changes: all.map((Index) => ({ Index })) });
const health = (Index, CheckID, Was, Status, more) => ({ Index, Kind: 'health', Node: 'n1', CheckID, CheckName: 'HTTP', ServiceID: 'web-1', ServiceName: 'web', Was, Status, Output: 'refused', ...more });

test('a journal says what it may have missed', () => {
  const begun = grown(undefined, journal(0, 6, 7), { after: 0, most: 3, kept: 4 });
  assert.deepEqual(begun, journal(0, 6, 7));
  const more = grown(begun, journal(0, 8), { after: 7, most: 3, kept: 4 });
  assert.deepEqual(more, journal(0, 6, 7, 8));
  // What is too old to be kept,
  assert.deepEqual(grown(more, journal(0, 9, 10), { after: 8, most: 3, kept: 4 }), journal(7, 7, 8, 9, 10));
  // what did not fit into one answer, at the beginning and later,
  assert.deepEqual(grown(undefined, journal(0, 5, 6, 7), { after: 0, most: 3, kept: 4 }), journal(5, 5, 6, 7));
  assert.deepEqual(grown(more, journal(0, 21, 22, 23), { after: 8, most: 3, kept: 4 }), journal(21, 21, 22, 23));
  // and what the servers forgot before it was asked for.
  assert.deepEqual(grown(more, journal(9, 10), { after: 8, most: 3, kept: 4 }), journal(9, 10));
  assert.deepEqual(since(more, 7), [{ Index: 8 }]);
  assert.equal(since(journal(9, 10), 8), undefined);
});

test('failing checks are brought up to date by what changed', () => {
  const before = { Node: 'n1', CheckID: 'a', Name: 'HTTP', Status: 'critical', Notes: 'call us', Output: 'old', ServiceID: 'web-1', ServiceName: 'web' };
  const changes = [
    health(5, 'a', 'critical', 'warning'), health(6, 'a', 'warning', 'critical', { Time: 'then' }), health(7, 'b', 'passing', 'warning'),
    health(8, 'c', 'passing', 'critical'), health(9, 'c', 'critical', ''), health(10, '_node_maintenance', '', 'critical'),
  ];
  const notes = new Map([['n1\n_node_maintenance', 'new disk']]);
  const critical = checksAfter([before], 'critical', changes, notes);
  assert.deepEqual(critical.map(({ CheckID, Notes, Output }) => [CheckID, Notes, Output]), [['a', '', 'refused'], ['_node_maintenance', 'new disk', 'refused']]);
  assert.equal(critical[0].StatusTime, 'then');
  assert.deepEqual(checksAfter([], 'warning', changes, notes).map(({ CheckID }) => CheckID), ['b']);
  assert.deepEqual([...incomplete(changes)], [['n1', 10]]);
  assert.deepEqual([...incomplete([health(10, '_node_maintenance', 'critical', '')])], []);
});

test('a list of services is brought up to date by what changed', () => {
  const named = (...changes) => ({ CompleteAfter: 0, Changes: changes.map(([Index, ServiceName]) => ({ Index, ServiceName })) });
  assert.deepEqual([...changedSince(named([3, 'old'], [7, 'web'], [9, 'web'], [9, 'db']), 5)], [['web', 9], ['db', 9]]);
  assert.equal(changedSince(named([3, 'old'], [7, '']), 5), undefined, 'a node has more than one service');
  assert.equal(changedSince({ ...named([7, 'a']), CompleteAfter: 6 }, 5), undefined, 'changes were forgotten');
  const one = (Name) => ({ Name, Tags: null, Nodes: ['n1'], InstanceCount: 1, ChecksPassing: 2, ChecksWarning: 0, ChecksCritical: 0 });
  const instance = (Node, Status) => ({ Node: { Node }, Service: { Tags: ['v1'] }, Checks: [{ Status: 'passing' }, { Status }] });
  const list = updated([one('db'), one('web'), one('gone')], new Map([['web', [instance('n1', 'critical'), instance('n2', 'passing')]], ['gone', []]]));
  assert.deepEqual(list, [one('db'), { ...one('web'), Tags: ['v1'], Nodes: ['n1', 'n2'], InstanceCount: 2, ChecksPassing: 3, ChecksCritical: 1 }]);
});

test('a list of changes says once what several have in common', () => {
  const added = (Index, ServiceID) => ({ Index, Kind: 'registration', Action: 'added', Node: 'n1', ServiceID, ServiceName: 'web' });
  const all = latest([health(5, 'a', '', 'critical'), health(7, 'a', 'critical', 'passing'), health(8, 'b', 'critical', 'passing', { ServiceID: 'web-2' }), added(5, 'web-1'), added(6, 'web-2')]);
  assert.deepEqual(all.map(({ text, times }) => [text, times]), [['passing, was critical', 2], ['registered', 2]]);
  assert.equal(latest([health(5, 'a', '', 'critical')])[0].text, 'critical', 'a check that came alone');
});
