/** What is broken, anywhere, and since when. */

import { config } from '../config.js';
import { RECENT, useHistory } from '../data/federation.js';
import { useForecasts } from '../data/drains.js';
import { inDc, toldBy, useJournal, useRead } from '../data/live.js';
import { useImpact } from '../data/impact.js';
import { useGuest } from '../data/identity.js';
import { useStates } from '../data/state.js';
import { Answers, Unasked } from '../parts/answers.js';
import { LinkChange } from '../parts/changes.js';
import { Drains } from '../parts/drains.js';
import { Findings } from '../parts/findings.js';
import { Timeline, TimelineLegend, Trips } from '../parts/graphs.js';
import { FederationMap } from '../parts/map.js';
import { Risks } from '../parts/risks.js';
import { Link, Sign, Since, StateWord, useFirst } from '../parts/words.js';
import { latest } from '../model/changes.js';
import { count, FEW, list, seesAll, tolerance } from '../model/federation.js';
import { worse } from '../model/health.js';
import { links as linkChanges } from '../model/history.js';
import { obstacle } from '../model/state.js';
import { span } from '../model/time.js';
import { judged, sentence } from '../model/verdict.js';
import { to } from '../route.js';
import { html, useMemo } from '../ui.js';

/** The number of causes that are listed at first, and on request. */
const LISTED = 12;
const MOST = 500;
/** The same of links, and of datacenters that say nothing. */
const LINKS = 4;

export function Now() {
  const { all: linked, links: answer, verdict, isLarge, askAll } = useStates();
  const { all: counted, drains, failing } = useImpact(linked);
  const forecasts = useForecasts(isLarge ? [] : drains.drains);
  const verdicts = (!verdict?.error && verdict?.data) || [];
  const found = failing.causes.map((cause) => judged(cause, verdicts)).sort(worse);
  const all = counted.map(({ catalog, ...dc }) => {
    const standby = found.reduce((sum, cause) => sum + (cause.isStandby && cause.dc === dc.name ? cause.instances : 0), 0);
    return { ...dc, catalog: catalog && { ...catalog, critical: Math.max(0, catalog.critical - standby) } };
  });
  const asked = all.length <= FEW ? all.filter((dc) => !dc.left) : all.slice(0, 1);
  const guest = useGuest();
  const partly = guest || !failing.whole || !seesAll([answer]);
  const idle = [...forecasts].filter(([, forecast]) => forecast?.data?.MovesNothing).map(([name]) => name);
  const maintained = all.reduce((sum, dc) => sum + dc.maintained, 0);
  // Either read may be the first to notice that the agent is gone.
  const headline = verdict && sentence(answer?.status === 0 ? answer : verdict, all, { idle, maintained });
  const unknown = all.filter((dc) => !dc.state.isCurrent && !dc.left).map((dc) => dc.name);
  const [causes, moreCauses] = useFirst(found, LISTED);
  const [links, moreLinks] = useFirst(all.filter((dc) => dc.link.tone === 'warn'), LINKS);
  const [silent, moreSilent] = useFirst(failing.silent.filter((dc) => dc.state.isCurrent), LINKS);
  return html`
    <h1 class="sentence" tabindex="-1" role="status">${headline ? html`<${Sign} tone=${headline.tone} /><span>${headline.text}</span>` : 'Loading …'}</h1>
    <div class="halves">
      <section>
        <${Unasked} askAll=${askAll} />
        <${Findings} verdicts=${verdicts} skew=${answer?.skew} own />
        <${Findings} verdicts=${verdicts} skew=${answer?.skew} />
        ${links.length > 0 &&
        html`<h2>Links</h2>
          <ul class="causes">${links.map(
            (dc) => html`<li key=${dc.name}><${Sign} tone=${dc.link.tone} />
              <div><p>The link to <${Link} to=${to.datacenter(dc.name)} class="name">${dc.name}<//> is worse than usual: ${dc.link.text}</p>
              ${dc.fallback && html`<p class="output">${dc.fallback}</p>`}</div></li>`,
          )}</ul>${moreLinks}`}
        <${Drains} ...${drains} forecasts=${forecasts} />
        <h2 id="failing">Health checks</h2>
        ${unknown.length > 0 && html`<p class="note warn">The checks of ${list(unknown)} are not known.</p>`}
        <${Answers} of=${failing.own} what="checks" selected empty=${!failing.causes.length && !silent.length} none=${partly ? 'No failing check is visible with your permissions.' : unknown.length ? 'No check is known to fail.' : 'All checks are passing.'}>
          <ul class="causes">${silent.map((dc) => html`<${Silent} key=${dc.name} dc=${dc} />`)}${moreSilent && html`<li>${moreSilent}</li>`}
            ${causes.slice(0, MOST).map((cause) => html`<${One} key=${cause.id} cause=${cause} skew=${answer?.skew} />`)}</ul>
          ${moreCauses}
          ${causes.length > MOST && html`<p class="note">${causes.length - MOST} more: <${Link} to=${to.services('any', 'critical')}>all critical services<//></p>`}
        <//>
        <${Away} version=${failing.version} all=${all} />
        ${all.length > 1 && html`<${Risks} all=${all} />`}
        <${Lately} dc=${all[0].name} />
      </section>
      <section>
        ${all.length > 1 && html`<h2>Datacenters</h2><${FederationMap} all=${all} height=${all.length > 2 ? 330 : 170} />`}
        ${all.length > 1 && all.length <= FEW && html`<${Graphs} all=${all} skew=${answer?.skew} />`}
        <h2>Servers</h2>
        <ul class="causes">${asked.map((dc) => html`<${Servers} key=${dc.name} dc=${dc} />`)}</ul>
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

/** Services whose lookups go to another datacenter. Drains have lists of their own. @param {{version: string, all: Datacenter[]}} props */
function Away({ version, all }) {
  const drains = all[0].drains?.filter((drain) => drain.by.includes(all[0].name)) ?? [];
  const answer = useRead('/v1/internal/elsewhere', { version, every: 5000 });
  /** @type {{Service: string, Datacenter: string}[]} */
  const found = answer?.error ? [] : (answer?.data ?? []);
  const away = found.filter(({ Service: name }) => !drains.some(({ service }) => !service || service === name));
  /** @type {any[]} */
  const rules = useRead(away.length ? '/v1/config/service-resolver?stale' : '', { every: 10_000 })?.data ?? [];
  if (!away.length) return null;
  const line = (/** @type {{Service: string, Datacenter: string}} */ { Service: name, Datacenter: dc }) => {
    const [service, target] = [html`<${Link} to=${to.service(config.datacenter, name)} class="name">${name}<//>`, html`<${Link} to=${to.datacenter(dc)}>${dc}<//>`];
    const reason = obstacle(all, name, dc);
    if (reason) return html`<${Sign} tone="warn" word="not served" /><p>Lookups of ${service} lead to ${target}, which does not serve them: ${reason}</p>`;
    const isRedirected = rules.some((rule) => rule.Name.toLowerCase() === name && rule.Redirect);
    if (isRedirected) return html`<${Sign} tone="none" word="redirected" event /><p>${service} is redirected to ${target}</p>`;
    return html`<${Sign} tone="warn" word="failed over" /><p>${service} is answered by ${target}</p>`;
  };
  return html`<h2>Lookups that go to another datacenter</h2>
    <ul class="causes">${away.slice(0, MOST).map((one) => html`<li key=${one.Service}>${line(one)}</li>`)}</ul>`;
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
  return html`<li><${Sign} tone=${asOf === undefined ? tone : 'none'} word=${asOf === undefined ? { bad: 'outage', warn: 'degraded' }[String(tone)] : 'unknown'} />
    <div>
      <p>${service ? html`<${Link} to=${to.service(dc, service)} class="name">${service}<//>` : html`node <${Link} to=${to.node(dc, node ?? '')} class="name">${node}<//>`} ${what}</p>
      <p class="dim">${place.map((part, i) => html`${i > 0 && ' · '}${part}`)}</p>
      ${output && html`<p class="output">${output}</p>`}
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
        ${output && html`<p class="output">${output}</p>`}</div>
        ${at !== undefined && html`<span class="when"><${Since} at=${at} skew=${journals[0]?.skew} /> ago</span>`}</li>`;
    })}</ul>`;
}

/** @param {{dc: Datacenter}} props */
function Servers({ dc: { name: dc, local, state } }) {
  const answer = useRead(state.isCurrent ? `/v1/operator/autopilot/state?${inDc(dc)}` : '', { every: local ? 3000 : 15_000 });
  const name = html`<${Link} to=${to.datacenter(dc)} class="name">${dc}<//>`;
  if (!state.isCurrent) return html`<li><${Sign} tone=${state.tone} word=${state.word} /><p>${name}: <${StateWord} state=${state} /></p></li>`;
  if (!answer) return null;
  if (answer.error) return html`<li><${Sign} tone="none" /><p>${name} ${answer.status === 403 ? 'is hidden by your permissions' : answer.error}</p></li>`;
  const { Servers: servers, Leader: leader, FailureTolerance: spare, Voters: voters } = answer.data;
  const tone = !leader ? 'bad' : spare < 1 && voters?.length > 1 ? 'warn' : 'good';
  return html`<li><${Sign} tone=${tone} /><p>${name}${' '}
    ${leader ? tolerance(spare) : 'has no leader'} <span class="dim">· ${count(voters?.length ?? 0, 'voter')}${leader && `, leader ${servers[leader]?.Name ?? leader}`}</span></p></li>`;
}
