/** What is broken, anywhere, and since when. */

import { config } from '../config.js';
import { RECENT, useFederation, useHistory } from '../data/federation.js';
import { inDc, toldBy, useJournal, useRead, useReads } from '../data/live.js';
import { useImpact } from '../data/impact.js';
import { useGuest } from '../data/identity.js';
import { Answers } from '../parts/answers.js';
import { LinkChange } from '../parts/changes.js';
import { Drains } from '../parts/drains.js';
import { Findings } from '../parts/findings.js';
import { Timeline, TimelineLegend, Trips } from '../parts/graphs.js';
import { FederationMap } from '../parts/map.js';
import { Risks } from '../parts/risks.js';
import { Link, Sign, Since, useFirst } from '../parts/words.js';
import { latest } from '../model/changes.js';
import { count, FEW, hasFailed, linkLine, linkTone, seesAll, tolerance } from '../model/federation.js';
import { worse } from '../model/health.js';
import { links as linkChanges } from '../model/history.js';
import { span } from '../model/time.js';
import { judged, merged, outage, sentence } from '../model/verdict.js';
import { to } from '../route.js';
import { html, useEffect, useMemo, useState } from '../ui.js';

/** The number of causes that are listed at first, and on request. */
const LISTED = 12;
const MOST = 500;
/** The same of links, and of datacenters that say nothing. */
const LINKS = 4;
/** In a larger federation, asking every datacenter for its verdict would keep idle links open. */
const MESH = 12;
/** Milliseconds between reads of the verdict, and again for every ten findings in it. */
const POLL = 3000;

export function Now() {
  const { all: linked, answer } = useFederation();
  const { all: counted, drains, failing } = useImpact(linked);
  const isLarge = linked.length > MESH;
  const [every, setEvery] = useState(POLL);
  const verdict = useRead(answer ? `/v1/health/verdict${isLarge ? `?${inDc(config.datacenter)}` : ''}` : '', { every });
  const verdicts = (!verdict?.error && verdict?.data) || [];
  useEffect(() => setEvery(POLL * Math.min(10, 1 + Math.floor(merged(verdicts).length / 10))), [verdict?.id]);
  const found = failing.causes.map((cause) => judged(cause, verdicts)).sort(worse);
  const all = counted.map(({ catalog, ...dc }) => {
    const standby = found.reduce((sum, cause) => sum + (cause.isStandby && cause.dc === dc.name ? cause.instances : 0), 0);
    return { ...dc, outage: outage(dc.name, verdicts), catalog: catalog && { ...catalog, critical: Math.max(0, catalog.critical - standby) } };
  });
  const asked = all.length <= FEW ? all.filter((dc) => dc.reachable) : all.slice(0, 1);
  const states = useReads(
    asked.map((dc) => ({ path: `/v1/operator/autopilot/state?${inDc(dc.name)}`, every: dc.local ? 3000 : 15_000 })),
  );
  const guest = useGuest();
  const partly = guest || !failing.whole || !seesAll([answer]);
  const headline = verdict && sentence(verdict, all);
  const [causes, moreCauses] = useFirst(found, LISTED);
  const [links, moreLinks] = useFirst(all.filter((dc) => linkTone(dc) === 'warn'), LINKS);
  const [silent, moreSilent] = useFirst(failing.silent, LINKS);
  return html`
    <h1 class="sentence" tabindex="-1" role="status">${headline ? html`<${Sign} tone=${headline.tone} /><span>${headline.text}</span>` : 'Loading …'}</h1>
    <div class="halves">
      <section>
        ${isLarge && html`<p class="note">The other datacenters were not asked for their findings. <code>causeway health</code> asks all of them.</p>`}
        <${Findings} verdicts=${verdicts} skew=${answer?.skew} own />
        <${Findings} verdicts=${verdicts} skew=${answer?.skew} />
        ${links.length > 0 &&
        html`<h2>Links</h2>
          <ul class="causes">${links.map(
            (dc) => html`<li key=${dc.name}><${Sign} tone=${linkTone(dc)} />
              <div><p>The link to <${Link} to=${to.datacenter(dc.name)} class="name">${dc.name}<//> is worse than usual: ${linkLine(dc)}</p>
              ${dc.fallback && html`<p class="output">${dc.fallback}</p>`}</div></li>`,
          )}</ul>${moreLinks}`}
        <${Drains} ...${drains} />
        <h2 id="failing">Health checks</h2>
        <${Answers} of=${failing.own} what="checks" selected empty=${!failing.causes.length && !failing.silent.length} none=${partly ? 'No failing check is visible with your permissions.' : all.every((dc) => dc.reachable) ? 'All checks are passing.' : 'No check is failing in the datacenters that answer.'}>
          <ul class="causes">${silent.map((dc) => html`<${Silent} key=${dc.name} dc=${dc} />`)}${moreSilent && html`<li>${moreSilent}</li>`}
            ${causes.slice(0, MOST).map((cause) => html`<${One} key=${cause.id} cause=${cause} skew=${answer?.skew} />`)}</ul>
          ${moreCauses}
          ${causes.length > MOST && html`<p class="note">${causes.length - MOST} more: <${Link} to=${to.services('any', 'critical')}>all critical services<//></p>`}
        <//>
        <${Away} version=${failing.version} drains=${all[0].drains?.filter((drain) => drain.by.includes(all[0].name))} />
        ${all.length > 1 && html`<${Risks} all=${all} />`}
        <${Lately} dc=${all[0].name} />
      </section>
      <section>
        ${all.length > 1 && html`<h2>Datacenters</h2><${FederationMap} all=${all} height=${all.length > 2 ? 330 : 170} />`}
        ${all.length > 1 && all.length <= FEW && html`<${Graphs} all=${all} skew=${answer?.skew} />`}
        <h2>Servers</h2>
        <ul class="causes">${asked.map((dc, i) => html`<${Servers} key=${dc.name} dc=${dc.name} answer=${states[i]} />`)}</ul>
      </section>
    </div>`;
}

/** The link to each other datacenter. @param {{all: Datacenter[], skew?: number}} props */
function Graphs({ all, skew }) {
  const history = useHistory(RECENT);
  return html`<table class="facts graphs" aria-label="Recent links">
    <thead><tr><th scope="col" class="short">Link to</th><th scope="col">Round trip</th><th scope="col">Last hour</th></tr></thead>
    <tbody>${all.slice(1).map((dc) => html`<tr key=${dc.name}><td><${Link} to=${to.datacenter(dc.name)} class="name">${dc.name}<//></td>
      <td><${Trips} dc=${dc} /></td><td><${Timeline} dc=${dc} history=${history} skew=${skew} /></td></tr>`)}</tbody></table><${TimelineLegend} />`;
}

/** Services that another datacenter answers for now. @param {{version: string, drains?: Drain[]}} props `drains`: of our own datacenter */
function Away({ version, drains = [] }) {
  const isPlanned = (/** @type {string} */ name) => drains.some(({ service }) => !service || service === name.toLowerCase());
  /** @type {{Service: string, Datacenter: string}[]} */
  const away = useRead('/v1/internal/elsewhere', { version, every: 5000 })?.data ?? [];
  if (!away.length) return null;
  return html`<h2>Answered by another datacenter</h2>
    <ul class="causes">${away.slice(0, MOST).map(
      ({ Service: name, Datacenter: dc }) => html`<li key=${name}><${Sign} tone=${isPlanned(name) ? 'off' : 'warn'} word=${isPlanned(name) ? 'drained' : 'failed over'} />
        <p><${Link} to=${to.service(config.datacenter, name)} class="name">${name}<//> is answered by <${Link} to=${to.datacenter(dc)}>${dc}<//></p></li>`,
    )}</ul>`;
}

/** A datacenter of whose failing checks only the number is known. @param {{dc: Datacenter}} props */
function Silent({ dc: { name, catalog } }) {
  const failing = catalog && catalog.critical + catalog.warning;
  return html`<li><${Sign} tone="none" /><p><${Link} to=${to.datacenter(name)} class="name">${name}<//> does not report its checks${failing ? `; ${count(failing, 'instance')} failed at the last contact` : ''}</p></li>`;
}

/** @param {{cause: Cause, skew?: number}} props */
function One({ cause, skew }) {
  const { tone, dc, node, service, what, instances, output, since, asOf } = cause;
  const place = [html`<${Link} to=${to.datacenter(dc)}>${dc}<//>`];
  if (service && node) place.push(html`<${Link} to=${to.node(dc, node)}>${node}<//>`);
  if (instances > 1 || (instances && !service)) place.push(count(instances, 'instance'));
  // Of a datacenter that is cut off, nobody knows whether it went on.
  if (since !== undefined) place.push(asOf === undefined ? html`for <${Since} at=${since} skew=${skew} />` : `for ${span(Math.max(0, asOf + (skew ?? 0) - since))}`);
  if (asOf !== undefined) place.push(html`as of <${Since} at=${asOf} /> ago`);
  return html`<li><${Sign} tone=${tone} word=${{ bad: 'outage', warn: 'degraded' }[String(tone)]} />
    <div>
      <p>${service ? html`<${Link} to=${to.service(dc, service)} class="name">${service}<//>` : html`node <${Link} to=${to.node(dc, node ?? '')} class="name">${node}<//>`} ${what}</p>
      <p class="dim">${place.map((part, i) => html`${i > 0 && ' · '}${part}`)}</p>
      ${output && html`<p class="output" title=${output}>${output}</p>`}
    </div></li>`;
}

/** Changes that are listed, the last one first. */
const LAST = 12;
/** Changes of a journal that are looked at for them. */
const SEEN = 50;

/** What changed last in our own datacenter, and of its links to others. @param {{dc: string}} props */
function Lately({ dc }) {
  // That of health is followed for what fails, too.
  const journals = [useJournal('health', '&stale'), useJournal('registration,leader', '&stale')];
  const told = useMemo(() => latest(journals.flatMap((journal) => toldBy(journal)?.Changes.slice(-SEEN) ?? [])), journals.map((journal) => journal?.id));
  const links = linkChanges({ Changes: /** @type {any[]} */ (toldBy(useJournal('link'))?.Changes ?? []) }).map((link) => ({ link, at: link.at }));
  const all = [...told, ...links].sort((a, b) => (b.at ?? 0) - (a.at ?? 0)).slice(0, LAST);
  if (!all.length) return null;
  return html`<h2>Recent changes in ${dc}</h2>
    <ul class="causes">${all.map((one, i) => {
      if ('link' in one) return html`<${LinkChange} key=${`${one.link.dc} ${one.at}`} change=${one.link} />`;
      const { change, tone, node, service, text, output, at, times } = one;
      const place = html`<${Link} to=${to.node(dc, node)} class=${service ? '' : 'name'}>${node}<//>`;
      return html`<li key=${`${change.Index} ${i}`} class="degraded"><${Sign} tone=${tone} word=${change.Status || change.Kind} event=${change.Kind !== 'health'} />
        <div><p>${service ? html`<${Link} to=${to.service(dc, service)} class="name">${service}<//> on ${place}` : place} ${text}${times > 1 && html` <span class="dim">× ${times}</span>`}</p>
        ${output && html`<p class="output" title=${output}>${output}</p>`}</div>
        ${at !== undefined && html`<span class="when"><${Since} at=${at} skew=${journals[0]?.skew} /> ago</span>`}</li>`;
    })}</ul>`;
}

/** @param {{dc: string, answer?: Answer}} props */
function Servers({ dc, answer }) {
  if (hasFailed(answer)) return html`<li><${Sign} tone="bad" /><p><span class="name">${dc}</span> ${answer?.error}</p></li>`;
  if (!answer?.data) return answer && html`<li><${Sign} tone="none" /><p><span class="name">${dc}</span> ${answer.status === 403 ? 'is hidden by your permissions' : answer.error}</p></li>`;
  const { Servers: servers, Leader: leader, FailureTolerance: spare, Voters: voters } = answer.data;
  const tone = !leader ? 'bad' : spare < 1 && voters?.length > 1 ? 'warn' : 'good';
  return html`<li><${Sign} tone=${tone} /><p><${Link} to=${to.datacenter(dc)} class="name">${dc}<//>${' '}
    ${leader ? tolerance(spare) : 'has no leader'} <span class="dim">· ${count(voters?.length ?? 0, 'voter')}${leader && `, leader ${servers[leader]?.Name ?? leader}`}</span></p></li>`;
}
