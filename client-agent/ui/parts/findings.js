/** The findings of the health verdict. */

import { capital, count, list } from '../model/federation.js';
import { consequences, merged, title, TONES } from '../model/verdict.js';
import { html } from '../ui.js';
import { Sign, Since, useFirst, withCode } from './words.js';

/** @param {{all: string[]}} props */
const Consequences = ({ all }) => all.length > 0 && html`<details><summary>${count(all.length, 'consequence')}</summary>${all.map((text) => html`<p class="dim">${text}</p>`)}</details>`;

/** Drains have a list of their own. @param {{verdicts: Verdict[], skew?: number, own?: boolean, only?: string}} props `only`: one datacenter */
export function Findings({ verdicts, skew, own = false, only }) {
  const isShown = (/** @type {Finding & {places: string[]}} */ one) => one.Name !== 'drain' && own === !one.Application && (!only || one.places.includes(only));
  const [findings, more] = useFirst(merged(verdicts).filter(isShown), 5);
  if (!findings.length) return null;
  return html`<h2>${own ? 'Causeway itself' : 'Applications'}</h2>
    <ul class="causes">${findings.map((one) => html`<li key=${one.Summary}><${Sign} tone=${TONES[one.Severity]} word=${one.Severity} event=${one.Severity === 'note'} />
      <div><p><b>${title(one)}</b>${one.Detail && `: ${one.Detail}`}</p>
      ${one.Advice && html`<p>${one.Impact}. ${withCode(capital(one.Advice))}.</p>`}
      <${Consequences} all=${consequences(one, verdicts)} />
        <p class="dim">${one.Name} · ${list(one.places)}${one.Since && html` · for <${Since} at=${Date.parse(one.Since)} skew=${skew} />`}</p></div></li>`)}</ul>${more}`;
}
