/** Reads the evidence for `model/state.js` once, and hands its result to every part of the page. */

import { config } from '../config.js';
import { unlinked } from '../model/federation.js';
import { judge } from '../model/state.js';
import { merged } from '../model/verdict.js';
import { createContext, useContext, useEffect, useMemo, useState } from '../ui.js';
import { useFederation } from './federation.js';
import { inDc, useRead, useWrites } from './live.js';

const VERDICT = '/v1/health/verdict';
/** In a larger federation, asking every datacenter for its verdict would keep idle links open. */
const MESH = 12;
/** Milliseconds between reads of the verdict, and again for every ten findings in it. */
const POLL = 3000;
const LONGEST_POLL = 30_000;

export const States = createContext(/** @type {States | undefined} */ (undefined));

/** The state of all datacenters, our own first. */
export const useStates = () => /** @type {States} */ (useContext(States));

/** One of them. For a name that is not in the federation, nothing is known. @param {string} name */
export const useDatacenter = (name) => useStates().all.find((dc) => dc.name === name) ?? unlinked(name);

/** Only the frame calls this. @param {string} shown the datacenter on the page @returns {States} */
export function useEvidence(shown) {
  const { all: listed, answer: links } = useFederation();
  const [asksAll, askAll] = useState(false);
  const [every, setEvery] = useState(POLL);
  const version = useWrites();
  const isPartial = listed.length > MESH && !asksAll;
  const path = isPartial ? `${VERDICT}?${inDc(config.datacenter)}` : VERDICT;
  const verdict = useRead(links ? path : '', { every: asksAll ? LONGEST_POLL : every, version });
  useEffect(() => setEvery(Math.min(LONGEST_POLL, POLL * (1 + Math.floor(merged(verdict?.data ?? []).length / 10)))), [verdict?.id]);

  // A token that may see nothing here is refused as a whole, but may still learn of an outage there.
  const lacksShown = shown !== config.datacenter && (isPartial || verdict?.status === 403);
  const ofShown = useRead(lacksShown ? `${VERDICT}?${inDc(shown)}` : '', { every });
  const verdicts = lacksShown ? [verdict, ofShown] : [verdict];

  const [tick, setTick] = useState(0);
  const all = useMemo(() => judge(listed, { links, verdicts, now: Date.now() }), [listed, verdict, ofShown, tick]);
  // The age of an outage goes on while nothing is told.
  const ages = all.some((dc) => !dc.state.isCurrent || dc.state.tone === 'bad' || (!dc.local && !dc.isLinkKnown && links?.asOf !== undefined));
  useEffect(() => {
    if (!ages) return;
    const timer = setInterval(() => setTick((n) => n + 1), 1000);
    return () => clearInterval(timer);
  }, [ages]);
  return useMemo(() => ({ all, shown, links, verdict, isLarge: listed.length > MESH, askAll: isPartial ? () => askAll(true) : undefined }), [all, shown, links, isPartial]);
}
