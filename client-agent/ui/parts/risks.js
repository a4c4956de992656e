/** Single points of failure of the federation. */

import { config } from '../config.js';
import { useRead } from '../data/live.js';
import { capital, list } from '../model/federation.js';
import { html } from '../ui.js';
import { Sign } from './words.js';

/** Milliseconds between runs of doctor. For our own datacenter it dials no peer, but asks each datacenter for the CA key. */
const EVERY = 600_000;

/** Headlines for the findings of doctor. @type {{[check: string]: (dc: string) => string}} */
const RISKS = {
  'single-ca-key': (dc) => `Only ${dc} has the CA key`,
  'single-hub': (dc) => `Some datacenters reach each other only through ${dc}`,
  'standby-path': (dc) => `${dc} has no way to the standby`,
};

/** Doctor counts the gateways of our own datacenter only, so they are counted here. @param {{all: Datacenter[]}} props */
export function Risks({ all }) {
  const members = all.filter((dc) => !dc.left);
  // Doctor cannot count the holders of the key while a datacenter is unreachable.
  const version = String(members.every((dc) => dc.reachable));
  const answer = useRead(`/v1/federation/doctor/${encodeURIComponent(config.datacenter)}`, { every: EVERY, version });
  /** @type {{Check: string, Subject: string, Verdict: string, Found: string, Advice: string}[]} */
  const findings = answer?.data ?? [];
  const risks = findings.flatMap(({ Check: check, Subject: dc, Verdict: verdict, Found: found, Advice: advice }) => {
    // No holder of the CA key is worse than one.
    const text = check === 'renewal' && verdict !== 'PASS' ? capital(found) : RISKS[check]?.(dc);
    return text ? [[text, `${capital(advice)}.`]] : [];
  });
  const single = members.filter((dc) => dc.raw.Gateways?.length === 1).map((dc) => dc.name);
  if (single.length) risks.push([`${list(single)} ${single.length > 1 ? 'have one gateway each' : 'has one gateway'}`, 'A datacenter is cut off while its only gateway is down. Add a second gateway.']);
  if (!risks.length && !answer?.error) return null;
  return html`<h2>Single points of failure</h2>
    <ul class="causes risks">${risks.map(([text, advice]) => html`<li key=${text}><${Sign} tone="warn" word="risk" /><div><p>${text}</p><p class="dim">${advice}</p></div></li>`)}</ul>
    ${answer?.error && html`<p class="note">The CA key and the paths between datacenters were not checked: ${answer.error}</p>`}`;
}
