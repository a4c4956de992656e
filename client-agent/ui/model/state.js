/**
 * The state of each datacenter, link and service. Every page shows what this module says, and judges nothing by itself. Pure.
 *
 * The evidence is the verdict of `causeway health`, the links as a gateway sees them, and the age of both. What cannot be known is unknown,
 * however healthy it was before.
 */

import { linkLine, linkTone, unlinked } from './federation.js';
import { SERVICE_WORDS } from './health.js';
import { byName } from './order.js';
import { span } from './time.js';
import { title } from './verdict.js';

/** The name under which the verdict says that datacenters may be missing. */
export const UNLISTED = '(others)';

/** The words for the failures that concern a whole datacenter. @type {{[finding: string]: string}} */
const OUTAGES = { link: 'unreachable', servers: 'no leader', gateways: 'cut off', hold: 'on hold', restore: 'started empty' };

/** @param {string} text @param {number} [since] @returns {State} */
const unknown = (text, since) => ({ tone: 'none', word: 'unknown', text, since, isCurrent: false });

/** When a finding began, by this browser's clock. @param {Finding} finding @param {Pick<Answer, 'skew'>} answer */
const began = ({ Since: since }, { skew }) => (since ? Date.parse(since) - skew : undefined);

/** @param {Finding} finding */
const sentence = (finding) => `${title(finding)}${finding.Detail && `: ${finding.Detail}`}`;

/** @param {Finding} finding */
const isFault = ({ Severity: severity }) => severity === 'failure' || severity === 'warning';

/** @param {string} name @param {Verdict} verdict @param {Answer} answer @returns {State} */
function ofVerdict(name, { State: state, Findings: findings }, answer) {
  const roots = findings.filter((finding) => !finding.Cause);
  /** @param {Finding} finding @param {Tone} tone @param {string} word @returns {State} */
  const because = (finding, tone, word) => ({ tone, word, text: title(finding), since: began(finding, answer), isCurrent: state !== 'unavailable' });

  // A datacenter also lists the links that it has lost, which are outages of the others.
  const outages = findings.filter((one) => one.Severity === 'failure' && one.Name in OUTAGES && (one.Name !== 'link' || one.Subject === name));
  if (state === 'unavailable') {
    const [finding] = [...outages, ...findings];
    if (finding.Severity === 'unknown') return unknown(sentence(finding), began(finding, answer));
    return because(finding, 'bad', OUTAGES[finding.Name] ?? 'unavailable');
  }
  const outage = outages.find((finding) => !finding.Cause);
  if (outage) return because(outage, 'bad', OUTAGES[outage.Name]);

  const faults = [...roots, ...findings].filter(isFault);
  const drain = findings.find((finding) => finding.Name === 'drain' && finding.Subject === name);
  // Applications are expected to fail during a drain, which is the time for repairs.
  if (drain && faults.every((finding) => finding.Application)) return because(drain, 'off', 'drained');
  if (faults.length) return because(faults[0], 'warn', 'degraded');
  if (state === 'hidden') {
    const gap = findings.find((finding) => finding.Severity === 'unknown' || finding.Name === 'hidden');
    return { tone: 'none', word: 'not fully known', text: gap ? sentence(gap) : '', isCurrent: true };
  }
  const partial = findings.find((finding) => finding.Name === 'drain' && finding.Subject.endsWith(` in ${name}`));
  if (partial) return because(partial, 'off', 'partly drained');
  return { tone: 'good', word: 'healthy', text: '', isCurrent: true };
}

/** @param {Datacenter} dc @param {Evidence} evidence @returns {State} */
function ofDatacenter(dc, { links, verdicts, now }) {
  const silent = [links, ...verdicts].filter((answer) => answer?.status === 0);
  if (silent.length) return unknown('The agent does not answer', Math.max(...silent.map((answer) => answer?.asOf ?? 0)) || undefined);
  if (dc.left) return { tone: 'none', word: 'left', text: `${dc.name} has left the federation`, since: now - dc.since, isCurrent: false };

  const entry = (/** @type {string} */ name) => {
    const answer = verdicts.find((one) => !one?.error && one?.data.some((/** @type {Verdict} */ it) => it.Datacenter === name));
    return answer && ofVerdict(name, answer.data.find((/** @type {Verdict} */ it) => it.Datacenter === name), answer);
  };
  const state = entry(dc.name);
  // The gateway notices a lost link before the next verdict is read.
  if (dc.isLinkKnown && !dc.reachable && (state?.isCurrent ?? true)) {
    return { tone: 'bad', word: 'unreachable', text: `${dc.name} is unreachable`, since: now - dc.since, isCurrent: false };
  }
  if (state) return state;
  const others = entry(UNLISTED);
  if (others && !others.isCurrent) return unknown(others.text, others.since);
  if (links?.asOf !== undefined && !dc.local) return unknown(`The link to ${dc.name} is not known`, links.asOf);

  const [first] = verdicts;
  if (!first) return { tone: 'none', word: 'not known yet', text: '', isCurrent: true };
  if (first.status === 403) return { tone: 'none', word: 'hidden', text: 'Your permissions hide its state', isCurrent: true };
  if (first.error) return unknown(`The health of ${dc.name} is not known: ${first.error}`, first.asOf);
  // In a large federation, the summary that gateways exchange can show a failure, but no health.
  if (dc.catalog?.critical || dc.catalog?.warning) return { tone: 'warn', word: 'degraded', text: 'Some of its checks fail', isCurrent: true };
  return { tone: 'none', word: 'not checked', text: '', isCurrent: true };
}

/** @param {Datacenter} dc @param {Evidence} evidence @returns {LinkState} */
function ofLink(dc, { links, now }) {
  if (dc.local || dc.isLinkKnown) return { tone: linkTone(dc), text: linkLine(dc) };
  if (links?.asOf === undefined) return { tone: 'none', text: links?.status === 403 ? 'link hidden' : 'link unknown' };
  return { tone: 'none', text: `link unknown for ${span(now - links.asOf)}` };
}

/**
 * Gives each datacenter its state, and adds those that only the verdict names.
 * @param {Datacenter[]} listed as a gateway last listed them, our own first
 * @param {Evidence} evidence
 * @returns {Datacenter[]}
 */
export function judge(listed, evidence) {
  const { links, verdicts } = evidence;
  /** @type {Verdict[]} */
  const entries = verdicts.flatMap((answer) => (answer?.error ? [] : (answer?.data ?? [])));
  const findingsOf = (/** @type {string} */ name) => entries.find((entry) => entry.Datacenter === name)?.Findings ?? [];
  // A read that waits for a change does not notice at once that its gateway is gone.
  const isCutOff = findingsOf(listed[0].name).some((finding) => finding.Name === 'gateways' && finding.Severity === 'failure');
  const areLinksKnown = Boolean(links?.data) && !links?.error && !isCutOff && verdicts.every((answer) => answer?.status !== 0);

  // A verdict that was asked for one name has an entry even if no such datacenter exists.
  const names = (verdicts[0]?.data ?? []).map((/** @type {Verdict} */ entry) => entry.Datacenter);
  const missing = names.filter((/** @type {string} */ name) => name !== UNLISTED && !listed.some((dc) => dc.name === name));
  const [own, ...others] = [...listed, ...missing.map(unlinked)];
  return [own, ...others.sort((a, b) => byName(a.name, b.name))].map((one) => {
    const dc = { ...one, isLinkKnown: one.isLinkKnown && areLinksKnown };
    return { ...dc, state: ofDatacenter(dc, evidence), link: ofLink(dc, evidence), findings: findingsOf(dc.name) };
  });
}

/** The findings of a datacenter on the failover of one service. @param {Datacenter} dc @param {string} name */
export const failoverFaults = (dc, name) => dc.findings.filter((finding) => isFault(finding) && finding.Services?.includes(name.toLowerCase()));

/**
 * The state of a service in one datacenter.
 * @param {Datacenter} dc @param {string} name
 * @param {Tone} tone what its instances say @param {Answer} [answer] the response that they are from
 * @returns {{tone: Tone, word: string}}
 */
export function ofService(dc, name, tone, answer) {
  if (!isCurrent(dc, answer)) return { tone: 'none', word: 'unknown' };
  if (tone === 'good' && failoverFaults(dc, name).length) return { tone: 'warn', word: 'cannot fail over' };
  return { tone, word: SERVICE_WORDS[tone] };
}

/** Whether a response of a datacenter shows it as it is now. @param {Datacenter | undefined} dc @param {Answer} [answer] */
export const isCurrent = (dc, answer) => (dc?.state.isCurrent ?? true) && answer?.asOf === undefined;

/**
 * The reason why a datacenter does not serve the lookups that are sent to it; empty if none is known.
 * @param {Datacenter[]} all our own first @param {string} name of the service @param {string} target
 */
export function obstacle(all, name, target) {
  const dc = all.find((one) => one.name === target);
  // Instances outlive the leader of their datacenter, so only a lost path is an obstacle.
  if (dc && !dc.local && !(dc.isLinkKnown && dc.reachable) && !dc.state.isCurrent) return dc.state.text;
  const fault = failoverFaults(all[0], name).find((finding) => finding.Subject === target && !finding.ServedBy);
  return fault ? sentence(fault) : '';
}
