/** The findings of the health verdict. */

import { capital, list } from '../model/federation.js';
import { merged, title, TONES } from '../model/verdict.js';
import { html } from '../ui.js';
import { Sign, Since, useFirst } from './words.js';

const withCode = (/** @type {string} */ text) => text.split('`').map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));

/** Drains have a list of their own. @param {{verdicts: Verdict[], skew?: number}} props */
export function Findings({ verdicts, skew }) {
  const [findings, more] = useFirst(merged(verdicts).filter((finding) => finding.Name !== 'drain'), 5);
  if (!findings.length) return null;
  return html`<h2>Findings</h2>
    <ul class="causes">${findings.map((one) => html`<li key=${one.Summary}><${Sign} tone=${TONES[one.Severity]} word=${one.Severity} event=${one.Severity === 'note'} />
      <div><p><b>${title(one)}</b>${one.Detail && `: ${one.Detail}`}</p>
      ${one.Advice && html`<p>${one.Impact}. ${withCode(capital(one.Advice))}.</p>`}
      <p class="dim">${one.Name} · ${list(one.places)}${one.Since && html` · for <${Since} at=${Date.parse(one.Since)} skew=${skew} />`}</p></div></li>`)}</ul>${more}`;
}
