/** Presents the health verdict of the servers. Nothing is judged here. Pure. */

import { capital, count } from './federation.js';

/** The worst first. @type {{[severity: string]: Tone}} */
export const TONES = { failure: 'bad', warning: 'warn', unknown: 'none', planned: 'off', note: 'none' };
const rank = (/** @type {Finding} */ finding) => Object.keys(TONES).indexOf(finding.Severity);

/** One entry for each cause, however many datacenters report it, the worst first. @param {Verdict[]} verdicts */
export function merged(verdicts) {
  /** @type {Map<string, Finding & {places: string[]}>} */
  const all = new Map();
  for (const { Datacenter: dc, Findings: findings } of verdicts) {
    for (const finding of findings.filter((one) => !one.Cause)) {
      const known = all.get(finding.Summary);
      all.set(finding.Summary, { ...(known ?? finding), places: [...new Set([...(known?.places ?? []), dc])] });
    }
  }
  return [...all.values()].sort((a, b) => rank(a) - rank(b));
}

/** The summaries of the findings that one explains. @param {Finding} finding @param {Verdict[]} verdicts */
export const consequences = ({ Name, Subject }, verdicts) =>
  verdicts.flatMap((verdict) => verdict.Findings).filter(({ Cause }) => Cause?.Name === Name && Cause.Datacenter === Subject).map(title);

/** A name at the beginning keeps its case. @param {Finding} finding */
export const title = ({ Summary: text, Subject: name, Services }) => (Services || (name && text.startsWith(name)) ? text : capital(text));

/**
 * All of it in one sentence.
 * @param {Pick<Answer, 'status' | 'error' | 'data'>} answer @param {Datacenter[]} all
 * @param {{idle?: string[], maintained?: number}} [planned] the drains that move nothing, and the number of instances in maintenance
 * @returns {{tone: Tone, text: string}}
 */
export function sentence({ status, error, data }, all, { idle = [], maintained = 0 } = {}) {
  if (status !== 403 && (error || !data)) return { tone: 'bad', text: `The health is not known: ${error}.` };
  const findings = merged(data ?? []).filter((finding) => finding.Severity !== 'note');
  const own = findings.filter((finding) => !finding.Application && finding.Severity !== 'planned');
  // A fault of Causeway comes first.
  const shown = own.some((finding) => finding.Severity !== 'unknown') ? own : findings;
  const [worst] = shown;
  if (status === 403 || worst?.Name === 'hidden') return { tone: 'none', text: 'No failure is visible with your permissions.' };
  if (worst?.Severity === 'planned' && idle.length) return { tone: 'warn', text: `The drain of ${idle[0]} moves nothing.` };
  if (worst) {
    const others = shown.filter((finding) => finding.Severity === worst.Severity).length - 1;
    const more = others ? `, and ${count(others, 'more finding')}` : '';
    const itself = worst.Application && !own.length ? `Causeway itself is healthy${data.length < all.length ? ` in ${all[0].name}` : ''}. ` : '';
    return { tone: TONES[worst.Severity], text: worst.Severity === 'planned' ? `Nothing is failing. ${title(worst)} as planned${more}.` : `${itself}${title(worst)}${more}.` };
  }
  if (data.length < all.length || merged(data).some((finding) => finding.Name === 'hidden')) return { tone: 'none', text: `Nothing is failing in ${all[0].name} or on its links.` };
  if (maintained) return { tone: 'off', text: `Nothing is failing. ${count(maintained, 'instance')} ${maintained === 1 ? 'is' : 'are'} in maintenance, and left out of lookups.` };
  const passing = all.reduce((sum, dc) => sum + (dc.catalog?.passing ?? 0), 0);
  // Without a gateway, nobody counts the instances.
  const facts = [all.length > 1 && `${all.length} datacenters are linked`, passing && `${count(passing, 'instance')} ${passing === 1 ? 'is' : 'are'} healthy`].filter(Boolean);
  return { tone: 'good', text: `All is well${facts.length ? `: ${facts.join(', ')}` : ''}.` };
}

/** Gives a critical check the colour of its finding. Without one, it stays red. @param {Cause} cause @param {Verdict[]} verdicts @returns {Cause} */
export function judged(cause, verdicts) {
  const findings = verdicts.find((verdict) => verdict.Datacenter === cause.dc)?.Findings;
  const finding = findings?.find(({ Name, Subject }) => (Name === 'node' ? !cause.service && Subject === cause.node : Subject === cause.service));
  if (cause.tone !== 'bad' || !finding) return cause;
  return finding.Severity === 'note' ? { ...cause, tone: 'off', what: 'stands by', output: '', isStandby: true } : { ...cause, tone: TONES[finding.Severity] };
}
