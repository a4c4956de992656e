/** The services of a datacenter. A list of thousands is a megabyte: it is read once, and then only what the journal says has changed. */

import { changedSince, updated } from '../model/services.js';
import { useEffect, useMemo, useState } from '../ui.js';
import { inDc, toldBy, useJournal, useRead, useReads } from './live.js';

/** Milliseconds after which the whole list is read again in any case. */
const WHOLE = 60_000;

/**
 * @param {string} dc empty: nothing is read
 * @returns {{answer?: Answer, list: Summary[]}}
 */
export function useServices(dc) {
  const query = inDc(dc);
  const journal = useJournal(dc && 'health,registration', `&${query}`);
  const told = toldBy(journal);
  // Without a journal, the list itself is followed.
  const [version, renew] = useState('');
  const answer = useRead(dc && `/v1/internal/ui/services?stale&${query}`, journal && !told ? {} : { version, every: WHOLE });
  const index = answer?.data && (answer.index ?? 0);
  const changed = told && index !== undefined ? changedSince(told, index) : new Map();
  useEffect(() => {
    if (!changed) renew(`${told?.Changes.at(-1)?.Index} ${index}`);
  }, [journal?.id, answer?.id]);
  const names = [...(changed ?? [])];
  const looks = useReads(names.map(([name, at]) => ({ path: `/v1/health/service/${encodeURIComponent(name)}?subset=*&${query}`, version: String(at) })));
  const looked = names.flatMap(([name], i) => (looks[i]?.data ? [/** @type {[string, any[]]} */ ([name, looks[i].data])] : []));
  const list = useMemo(() => updated(answer?.data ?? [], new Map(looked)), [answer?.id, names.join(), looks.map((look) => look?.id).join()]);
  return { answer, list };
}
