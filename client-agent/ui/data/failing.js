/** What fails in all datacenters. */

import { FAILING, failingIn, seesAll, versionOf } from '../model/federation.js';
import { causes, worse } from '../model/health.js';
import { checkKey, checksAfter, incomplete, since } from '../model/journal.js';
import { useEffect, useMemo, useState } from '../ui.js';
import { inDc, toldBy, useJournal, useReads } from './live.js';

/** Milliseconds after which our own lists are read again: while a check goes on failing, the journal does not tell what it says. */
const WHOLE = 60_000;
/** Nodes that are asked for what the journal leaves out. */
const MOST = 40;

/**
 * Our own failing checks are read once, and then what the journal says has changed. Those of others are read again when the digest of their
 * catalog, which gateways tell each other, changes: one request a change, and none for datacenters where nothing fails.
 * @param {Datacenter[]} all our own first
 */
export function useFailing(all) {
  const own = useOwn();
  const reads = all.filter((dc) => !dc.local).flatMap((dc) =>
    failingIn(dc).map((status) => ({
      dc: dc.name, path: `/v1/health/state/${status}?stale&${inDc(dc.name)}`, version: versionOf(dc),
    })),
  );
  const others = useReads(reads.map(({ path, version }) => ({ path, version })));
  /** @type {Map<string, Check[]>} */
  const checks = new Map([[all[0].name, own.checks]]);
  reads.forEach(({ dc }, i) => checks.set(dc, [...(checks.get(dc) ?? []), ...(others[i]?.data ?? [])]));
  const asOf = new Map(all.filter(({ state }) => !state.isCurrent).map(({ name, state }) => [name, state.since ?? Date.now()]));
  reads.forEach(({ dc }, i) => others[i]?.asOf !== undefined && asOf.set(dc, others[i].asOf));
  const silent = new Set(reads.filter((_, i) => others[i]?.status !== 403 && others[i]?.error && !others[i]?.data).map(({ dc }) => dc));
  return {
    own: own.answers,
    /** The failing checks of each datacenter. */
    checks,
    /** Datacenters where something fails, and what it is cannot be read. */
    silent: all.filter(({ name }) => silent.has(name)),
    known: [...own.answers, ...others].every((answer) => answer),
    whole: seesAll([...own.answers, ...others]),
    /** Another one when anything is. */
    version: [own.version, ...others.map((answer) => answer?.id)].join(),
    causes: [...checks].flatMap(([dc, failing]) => causes(dc, failing).map((cause) => ({ ...cause, asOf: asOf.get(dc) }))).sort(worse),
  };
}

function useOwn() {
  const journal = useJournal('health', '&stale');
  const told = toldBy(journal);
  // Without a journal, the lists themselves are followed.
  const [version, renew] = useState('');
  const how = journal && !told ? {} : { version, every: WHOLE };
  const answers = useReads(FAILING.map((status) => ({ path: `/v1/health/state/${status}?stale`, ...how })));
  const ids = answers.map((answer) => answer?.id).join();
  const changes = useMemo(() => answers.map((answer) => (told && answer?.data ? since(told, answer.index ?? 0) : [])), [journal?.id, ids]);
  useEffect(() => {
    if (changes.includes(undefined)) renew(`${told?.Changes.at(-1)?.Index} ${ids}`);
  }, [changes]);
  const nodes = [...incomplete(changes.flatMap((some) => some ?? []))].slice(-MOST);
  const looks = useReads(
    nodes.map(([node, at]) => ({ path: `/v1/health/node/${encodeURIComponent(node)}?filter=${encodeURIComponent('Status != passing')}`, version: String(at) })),
  );
  const looked = looks.map((look) => look?.id).join();
  const checks = useMemo(() => {
    /** @type {Check[]} */
    const found = looks.flatMap((look) => look?.data ?? []);
    const notes = new Map(found.map((check) => [checkKey(check), check.Notes]));
    const outputs = new Map(found.map((check) => [checkKey(check), check.Output]));
    const whole = (/** @type {Check} */ check) => (outputs.get(checkKey(check))?.startsWith(check.Output) ? { ...check, Output: outputs.get(checkKey(check)) ?? '' } : check);
    return FAILING.flatMap((status, i) => checksAfter(answers[i]?.data ?? [], status, changes[i] ?? [], notes)).map(whole);
  }, [changes, looked]);
  return { answers, checks, version: `${journal?.id} ${ids}` };
}
