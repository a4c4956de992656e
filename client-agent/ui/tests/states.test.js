/** What is planned, what is degraded and what is an outage. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { drainLine, drainProblem, fieldsOf, merged, openLine } from '../model/drains.js';
import { asUsual, datacenters, linkTone, memory, tolerance } from '../model/federation.js';
import { causes, outOfService } from '../model/health.js';
import { periods } from '../model/history.js';
import { nodeTone } from '../model/nodes.js';
import { criticalAt } from '../model/past.js';
import { standing } from '../model/services.js';
import { judge } from '../model/state.js';
import { judged, sentence } from '../model/verdict.js';

const site = (name, more) => ({ Datacenter: name, Local: name === 'dc1', State: 'linked', SinceMs: 0, RttUs: 2300, Path: 'quic', Links: [], ...more });
const one = (more) => datacenters([site('dc2', more)], memory(), 0)[0];
const failing = (Node, ServiceID, CheckID = `check ${ServiceID}`) => ({ Node, ServiceID, CheckID, ServiceName: ServiceID && 'web', Name: 'HTTP', Status: 'critical' });
const dead = (node) => failing(node, '', 'serfHealth');
const off = (node, id) => failing(node, id, id ? `_service_maintenance:${id}` : '_node_maintenance');
const drain = (Datacenter, RemainingMs, Service = '') => ({ Datacenter, Service, Reason: '', KeepPercent: 0, RemainingMs });

test('the lists of drains are merged, and a list that was not read is not taken for empty', () => {
  const lists = [
    ['dc1', { at: 1000, data: [drain('dc2', 120_000, 'web'), drain('dc3', 500)] }],
    ['dc2', { at: 2000, data: [drain('dc2', 119_000, 'web'), drain('dc2', 7_200_000)] }],
    ['dc3', { error: 'Permission denied' }],
    ['dc4', undefined],
  ];
  const all = merged(lists, 2000);
  assert.deepEqual(all.map(({ service, ends, by, missing }) => [service, ends, by, missing]), [['', 7_202_000, ['dc2'], ['dc1']], ['web', 121_000, ['dc1', 'dc2'], []]]);
  assert.deepEqual([all, all.slice(1), []].map((some) => drainLine(some, 2000)), ['drained, 2 h left', 'partly drained, 1 min left', '']);
});

test('open connections are added up, and a missing count is not taken for none', () => {
  const list = (OpenConnections) => ({ data: [{ ...drain('dc2', 1000), OpenConnections }] });
  const line = (third, unread = []) => openLine(merged([['dc1', list(5)], ['dc2', list()], ['dc3', third]], 0)[0], unread).split(/: |\./)[1];
  assert.deepEqual([line(list(2)), line(list()), line({ data: [] }), line(list(2), ['dc4'])], ['7', 'at least 5', 'at least 5', 'at least 7']);
});

test('a running drain fills the fields of its dialog, and any duration within the limits is taken', () => {
  assert.deepEqual(fieldsOf({ ends: 5_399_000, keep: 75, reason: 'why' }, 0), { duration: '1h30m', keep: '75', reason: 'why' });
  const isTaken = (duration) => !drainProblem({ duration, keep: '0' });
  assert.deepEqual(['1s', '5m', '1.5h', '72h', '73h', '5', '5 days', ''].map(isTaken), [true, true, true, true, false, false, false, false]);
});

test('a datacenter is green only on the evidence of a current verdict', () => {
  const finding = (Name, Severity, more) => ({ Name, Severity, Subject: 'dc2', Summary: Name, Detail: '', ...more });
  const verdict = (State, ...Findings) => ({ status: 200, skew: 0, data: [{ Datacenter: 'dc2', State, Findings }] });
  const said = (answer, more, links = { status: 200, data: {} }) => {
    const [, { state, link }] = judge(datacenters([site('dc1'), site('dc2', more)], memory(), 0), { links, verdicts: [answer], now: 0 });
    return `${state.tone} ${state.word}, ${link.tone}`;
  };
  const [drain, application] = [finding('drain', 'planned'), finding('service', 'failure', { Application: true })];
  assert.equal(said(verdict('healthy')), 'good healthy, good');
  assert.equal(said(verdict('failing', application)), 'warn degraded, good');
  assert.equal(said(verdict('failing', application, drain)), 'off drained, good');
  assert.equal(said(verdict('healthy', drain), { State: 'unreachable' }), 'bad unreachable, bad');
  assert.equal(said(verdict('unavailable', finding('servers', 'failure'))), 'bad no leader, good');
  assert.equal(said(verdict('unavailable', finding('gateways', 'unknown')), {}, { status: 500, error: 'no', data: {} }), 'none unknown, none');
  assert.equal(said({ ...verdict('healthy'), status: 0, error: 'no' }), 'none unknown, none');
  assert.equal(said({ status: 403, error: 'denied' }), 'none hidden, good');
  assert.equal(said(undefined), 'none not known yet, good');
  assert.equal(said({ status: 200, data: [] }), 'none not checked, good');
});

test('a service is red only if an instance fails and none is healthy, on every page', () => {
  // Two instances on n1, and one on n2.
  const instances = [['n1', 'a'], ['n1', 'b'], ['n2', 'c']].map(([Node, ServiceID]) => ({ Node, ServiceID }));
  for (const [expected, ...checks] of [
    ['good'],
    ['warn', failing('n1', 'a')],
    ['warn', failing('n1', 'a'), failing('n1', 'a', 'second'), failing('n1', 'b')],
    ['warn', dead('n1')],
    ['warn', dead('n1'), failing('n1', 'a'), failing('n1', '', 'disk')],
    ['bad', dead('n1'), failing('n2', 'c')],
    ['bad', off('n1', ''), failing('n2', 'c')],
    ['off', off('n2', 'c'), failing('n2', 'c')],
    ['off', off('n1', ''), off('n2', 'c')],
  ]) {
    const out = outOfService(checks);
    const ChecksCritical = instances.flatMap(({ Node, ServiceID }) => checks.filter((check) => check.Node === Node && ['', ServiceID].includes(check.ServiceID))).length;
    const summary = { Name: 'web', Nodes: ['n1', 'n2'], InstanceCount: 3, ChecksCritical, ChecksWarning: 0 };
    assert.deepEqual(standing(summary, out).tone, expected, JSON.stringify(checks));
  }
  const unexplained = (ChecksCritical) => standing({ Name: 'web', Nodes: ['n1'], InstanceCount: 2, ChecksCritical, ChecksWarning: 0 }, outOfService([])).tone;
  assert.deepEqual([1, 2].map(unexplained), ['warn', 'bad']);
});

const verdicts = (...findings) => [{ Datacenter: 'dc1', Findings: findings.map(([Name, Severity, Subject, Summary]) => ({ Name, Severity, Subject, Summary, Application: Name === 'service' })) }];

test('a critical check has the colour of its finding, and is red without one', () => {
  const [cause] = causes('dc1', [failing('n1', 'a')]);
  const cases = [['service', 'warning', 'web'], ['service', 'failure', 'web'], ['role', 'note', 'web'], ['node', 'warning', 'n1']];
  assert.deepEqual(cases.map((finding) => judged(cause, verdicts(finding)).tone), ['warn', 'bad', 'off', 'bad']);
});

test('the headline is the worst finding, and is good only for a whole and current verdict', () => {
  const said = (data, more, all = [{ name: 'dc1' }]) => Object.values(sentence({ status: 200, data, ...more }, all)).join(': ');
  const drained = ['drain', 'planned', 'dc2', 'dc2 is drained'];
  assert.equal(said(verdicts(['lookups', 'note', 'dc1', 'unpublished'])), 'good: All is well.');
  assert.equal(said(verdicts(drained)), 'off: Nothing is failing. dc2 is drained as planned.');
  assert.equal(said(verdicts(drained, ['lookups', 'failure', 'dc1', 'no name resolves'], ['hold', 'failure', 'dc1', 'held'])), 'bad: No name resolves, and 1 more finding.');
  assert.equal(said(verdicts(drained, ['release', 'unknown', 'dc2', 'dc2 is old'])), 'none: dc2 is old.');
  const down = ['service', 'failure', 'web', 'web is down'];
  assert.equal(said(verdicts(down, drained)), 'bad: Causeway itself is healthy. web is down.');
  assert.equal(said(verdicts(down, ['redundancy', 'warning', 'dc1', 'dc1 has 2 of 3 servers'])), 'warn: dc1 has 2 of 3 servers.');
  assert.equal(said(verdicts(down, ['hidden', 'unknown', '', 'a part is hidden'])), 'bad: web is down.');
  assert.equal(said(verdicts(), { status: 0, error: 'no answer' }), 'bad: The health is not known: no answer.');
  assert.equal(said(undefined, { status: 403, error: 'denied' }), 'none: No failure is visible with your permissions.');
  assert.equal(said(verdicts(), {}, [{ name: 'dc1' }, {}]), 'none: Nothing is failing in dc1 or on its links.');
});

test('a node is red only if it does not answer, and maintenance is no failure of the past', () => {
  assert.deepEqual([[failing('n1', 'a')], [dead('n1')], [dead('n1'), off('n1', '')]].map(nodeTone), ['warn', 'bad', 'off']);
  assert.equal(criticalAt([failing('n1', 'a'), off('n1', 'b')], [], true, 0), 1);
  assert.deepEqual([0, 1, 2].map(tolerance), ['tolerates no server failure', 'tolerates 1 server failure', 'tolerates 2 server failures']);
});

const time = (second) => new Date(second * 1000).toISOString();
const change = (second, Was, WasPath, Path) => ({ Time: time(second), Datacenter: 'dc2', Was, WasPath, Path });

test('a link is worse than usual only if it was better before', () => {
  const dc = one({ Path: 'tcp', Links: [{ Chosen: true, Transport: 'tcp', FallbackMs: 1000 }] });
  const after = (...Changes) => linkTone(asUsual(dc, { Changes }));
  assert.equal(after(change(1, '', '', 'tcp')), 'good');
  assert.equal(after(change(1, 'linked', 'relay via dc3', 'tcp')), 'good');
  assert.equal(after(change(1, 'linked', 'quic', ''), change(2, 'unreachable', '', 'tcp')), 'warn');
  assert.equal(after(), 'warn', 'without a history, the gateway is believed');
});

test('the history of a link covers the whole time, and says where nothing is known', () => {
  const Changes = [change(20, '', '', 'quic'), change(30, 'linked', 'quic', ''), { ...change(35, 'linked', 'quic', ''), Datacenter: 'dc3' }, change(40, 'unreachable', '', 'relay via dc3')];
  const of = (history, from) => periods(one({ Path: 'relay via dc3' }), history, from * 1000, 60_000).map(({ from, to, state }) => `${from / 1000}-${to / 1000} ${state}`);
  assert.deepEqual(of({ Since: time(10), Changes }, 0), ['0-10 unknown', '10-20 unknown', '20-30 quic', '30-40 unreachable', '40-60 relay']);
  assert.deepEqual(of({ Since: time(10), Changes }, 35), ['35-40 unreachable', '40-60 relay']);
  assert.deepEqual(of({ Changes: [] }, 0), ['0-60 unknown']);
});

test('round trips are remembered for a quarter of an hour, with a gap for an outage', () => {
  const known = memory();
  const at = (now, more) => datacenters([site('dc2', more)], known, now)[0].trips.map(({ us }) => us);
  assert.deepEqual([at(0), at(10_000, { State: 'unreachable' }), at(905_000, { RttUs: 9 })], [[2300], [2300, 0], [0, 9]]);
});
