/** One datacenter: the links to it and why they are as they are, its servers, what it may be asked. */

import { config } from '../config.js';
import { useForecasts } from '../data/drains.js';
import { useHistory } from '../data/federation.js';
import { useImpact } from '../data/impact.js';
import { inDc, useRead } from '../data/live.js';
import { request } from '../data/request.js';
import { useMayWrite } from '../data/rights.js';
import { useStates } from '../data/state.js';
import { Aged, Answers } from '../parts/answers.js';
import { LinkChanges } from './datacenters.js';
import { Act, Confirm, Elsewhere, quoted } from '../parts/dialog.js';
import { Drains } from '../parts/drains.js';
import { Findings } from '../parts/findings.js';
import { HOUR, Timeline, TimelineLegend, Trips } from '../parts/graphs.js';
import { EndDrain, StartDrain } from '../parts/steer.js';
import { Copy, Instances } from '../parts/values.js';
import { Link, Sign, StateWord, useFirst } from '../parts/words.js';
import { arrive } from '../address.js';
import { capital, tolerance } from '../model/federation.js';
import { links } from '../model/history.js';
import { admitsHere } from '../model/nodes.js';
import { parseDuration, span, trip } from '../model/time.js';
import { to } from '../route.js';
import { html, useState } from '../ui.js';

/** @param {{dc: string}} props */
export function Datacenter({ dc: name }) {
  const { all: linked, links: answer, verdict } = useStates();
  const { all, drains } = useImpact(linked, { everywhere: true });
  const running = drains.drains.filter((drain) => drain.dc === name);
  const forecasts = useForecasts(running);
  const [steering, steer] = useState(/** @type {{dialog: typeof StartDrain | typeof EndDrain, drain?: Drain} | undefined} */ (undefined));
  const removes = useMayWrite(config.datacenter, 'operator');
  // Each datacenter follows a drain by itself, so the right in one of them has an effect.
  const steers = useMayWrite(name, 'operator') || removes;
  const [removing, remove] = useState(false);
  const query = `?${inDc(name)}`;
  const servers = useRead(`/v1/operator/autopilot/state${query}`, { every: 3000 });
  const exports = useRead(`/v1/internal/exports${query}`, { every: 30_000 });
  const copies = useRead(`/v1/internal/replication${query}`, { every: 5000 });
  const history = useHistory(1000);
  const changes = links(history).filter((change) => change.dc === name);
  const dc = all.find((one) => one.name === name);
  const buttons = (/** @type {Drain} */ drain) => steers && html`<p class="acts">
    ${dc && html`<button type="button" onClick=${() => steer({ dialog: StartDrain, drain })}>Change</button>`}
    <button type="button" onClick=${() => steer({ dialog: EndDrain, drain })}>End drain</button></p>`;
  // A datacenter that was removed may still be drained.
  const drained = html`<${Drains} ...${drains} drains=${running} forecasts=${forecasts} button=${buttons} />
    ${steering && html`<${steering.dialog} dc=${name} drain=${steering.drain} drains=${running} all=${all} close=${() => steer(undefined)} />`}`;
  if (!dc) {
    return html`<h1 tabindex="-1">${name}</h1>
      <${Answers} of=${[answer]} what="datacenters" empty none=${`This agent knows no datacenter named ${name}.`} />
      ${drained}`;
  }
  const { raw } = dc;
  const told = dc.state.isCurrent || servers?.data;
  const verdicts = (!verdict?.error && verdict?.data) || [];
  const gateway = answer?.data?.Gateway;
  return html`
    <header class="head"><h1 tabindex="-1"><${Sign} tone=${dc.state.tone} word=${dc.state.word} /> ${name}</h1>
      ${dc.link.tone !== 'bad' && html`<p><${StateWord} state=${dc.state} /></p>`}
      <p class=${dc.link.tone}>${dc.link.text}</p>
      ${steers && all.length > 1 && html`<p class="acts"><button type="button" onClick=${() => steer({ dialog: StartDrain, drain: running.find((one) => !one.service) })}>Drain</button>
        ${removes && !dc.local && dc.isLinkKnown && html`<button type="button" class="danger" onClick=${() => remove(true)}>Remove</button>`}</p>`}</header>
    <nav class="tiles" aria-label=${`Lists of ${name}`}>
      <${Link} to=${to.services(name)}>${dc.catalog ? html`<b>${dc.catalog.services}</b> services` : 'Services'}<//>
      ${dc.catalog && html`<${Link} to=${to.services(name)}>Instances: <${Instances} dc=${dc} /><//>`}
      <${Link} to=${to.nodes(name)}>Nodes<//>
      <${Link} to=${to.keys(name)}>KV<//>
    </nav>
    <${Findings} verdicts=${verdicts} skew=${verdict?.skew} only=${name} own />
    ${drained}
    ${!dc.local && html`<${Ways} dc=${dc} gateway=${gateway} />
      <h2>History</h2><dl class="pairs graphs"><dt>Round trip</dt><dd><${Trips} dc=${dc} /></dd>
        ${Object.entries({ 'Last hour': HOUR, 'Last day': 24 * HOUR }).map(([text, length]) => html`<dt key=${text}>${text}</dt><dd><${Timeline} dc=${dc} history=${history} length=${length} skew=${answer?.skew} /></dd>`)}
      </dl><${TimelineLegend} />`}
    <${LinkChanges} all=${changes.slice(0, 50)} first=${6} />
    <${Doctor} name=${name} />
    <${Aged} of=${[servers, exports, copies]} dc=${told ? name : undefined}>
    ${told && html`<section><h2>Servers</h2><${Answers} of=${[servers]} what="the servers"><${Servers} state=${servers?.data} dc=${name} /><//></section>`}
    <div class="halves">
      <section><h2>Gateways</h2>
        ${raw.Gateways?.length ? html`<ul class="plain">${raw.Gateways.map((/** @type {any} */ gateway) => html`<li key=${gateway.Name}><b>${gateway.Name}</b> ${gateway.Addresses.length ? html`<code>${gateway.Addresses.join(', ')}</code>` : html`<span class="dim">only dials out</span>`}</li>`)}</ul>` : html`<p class="note">No gateway is known.</p>`}
      </section>
      <section><h2>Linked with</h2>
        ${dc.neighbours.length ? html`<ul class="names">${dc.neighbours.map((other) => html`<li key=${other}><${Link} to=${to.datacenter(other)}>${other}<//></li>`)}</ul>` : html`<p class="note">${dc.isLinkKnown ? 'No other datacenter.' : 'No link is known.'}</p>`}
      </section>
      ${told && html`<section><h2>${dc.local ? 'Exports' : `Exports to ${config.datacenter}`}</h2>
        <${Answers} of=${[exports]} what="exports"><${Exports} exports=${exports?.data} /><//></section>
      <section><h2>KV replication</h2>
        <${Answers} of=${[copies]} what="the status of KV replication" empty=${!copies?.data?.length} none=${html`No prefix is replicated. To copy KV entries from another datacenter, set <code>kv_replication</code> on the servers.`}>
          <ul class="plain">${copies?.data?.map((/** @type {any} */ copy) => html`<li key=${`${copy.From} ${copy.Prefix}`}>
            <code>${copy.Prefix || '*'}</code> from ${copy.From}: ${copy.State}${copy.LagMs ? `, ${span(copy.LagMs)} behind` : ''}${copy.Error && `: ${copy.Error}`}</li>`)}</ul>
        <//></section>`}
    </div><//>
    ${!told && html`<p class="note">Servers, exports and KV replication are shown when ${name} answers again.</p>`}
    ${removing && !admitsHere(gateway, config) && html`<${Elsewhere} title=${`Remove ${name}`} why=${config.acls ? 'The command also deletes the ACL tokens that were created for the datacenter.' : 'Only a gateway can remove a datacenter.'} on=${gateway || 'a gateway'} command=${`causeway federation remove ${quoted(name)}`} close=${() => remove(false)} />`}
    ${removing &&
    admitsHere(gateway, config) &&
    html`<${Confirm} title=${`Remove ${name}`} button="Remove datacenter" type=${name} close=${() => remove(false)}
      text=${`All gateways of the federation will refuse links with ${name}. The datacenter keeps running on its own.`}
      act=${async () => {
        await request('PUT', `/v1/federation/remove/${encodeURIComponent(name)}`);
        arrive(to.datacenters(), `${name} was removed.`);
      }} />`}`;
}

/** The links to it, and other ways that were considered. @param {{dc: Datacenter, gateway?: string}} props */
function Ways({ dc, gateway }) {
  const { Links: links = [], Candidates: ways = [] } = dc.raw;
  const [relays, more] = useFirst(ways.filter((/** @type {any} */ way) => way.Via), 4);
  if (!dc.isLinkKnown) return html`<section><h2>Links</h2><p class="note">The links to ${dc.name} cannot be read.</p></section>`;
  return html`<section><h2>Links${gateway && html` <small>from gateway ${gateway}</small>`}</h2>
    ${dc.error && html`<p class="note bad">${dc.error}</p>`}
    ${!links.length && !ways.length && html`<p class="note">There is no link at the moment.</p>`}
    ${links.length > 0 &&
    html`<div class="scroll"><table class="facts wraps" aria-label="Links">
      <thead><tr><th scope="col">Transport</th><th scope="col">State</th><th scope="col">Round trip</th><th scope="col">Loss</th><th scope="col">Reason</th></tr></thead>
      <tbody>${links.map((/** @type {any} */ link) => html`<tr key=${link.ID} class=${link.Chosen ? 'chosen' : ''}>
        <td><b>${link.Transport}</b>${link.Via && ` via ${link.Via}`}<br /><small>${link.Gateway} ${link.Remote}</small></td>
        <td>${link.Chosen ? 'in use' : link.State === 'up' ? 'standby' : link.State}<br /><small>for ${span(link.SinceMs)}</small></td>
        <td>${link.RttUs ? trip(link.RttUs) : '–'}</td>
        <td class="wide">${link.SentPackets ? `${((100 * link.LostPackets) / link.SentPackets).toFixed(1)} %` : '–'}</td>
        <td>${link.Standing}<br /><small>${link.Reason}${link.FallbackReason && `; fell back ${span(link.FallbackMs)} ago: ${link.FallbackReason}`}${link.LastError && `; ${link.LastError}`}</small></td>
      </tr>`)}</tbody></table></div>`}
    ${relays.length > 0 &&
    html`<h3>Relays</h3><ul class="plain">${relays
      .map((/** @type {any} */ way) => html`<li key=${way.Via}>${way.Chosen ? html`<b>via ${way.Via}</b>` : `via ${way.Via}`}${way.RttUs > 0 && `, ${trip(way.RttUs)}`}: ${way.Reason}</li>`)}</ul>${more}`}
  </section>`;
}

/** The far end of a link tells only the result of a check. @type {{[verdict: string]: string}} */
const RESULTS = { PASS: 'passed', FAIL: 'failed', SKIP: 'not checked' };

/** Looks at what links need, at each end, when somebody asks. @param {{name: string}} props */
function Doctor({ name }) {
  const [findings, set] = useState(/** @type {any[] | undefined} */ (undefined));
  const path = `/v1/federation/doctor/${name === config.datacenter ? '' : encodeURIComponent(name)}`;
  const words = { PASS: 'good', FAIL: 'bad', WARN: 'warn', NOTE: 'none', SKIP: 'none' };
  const wrong = findings?.filter((finding) => finding.Verdict === 'FAIL') ?? [];
  const report = wrong.map((finding) => `${finding.At}: ${finding.Check} ${finding.Subject}: ${finding.Found}. ${finding.Advice}`).join('\n');
  return html`<section><h2>Doctor</h2>
    <p>Doctor checks DNS names, ports, certificates and clocks at both ends of a link, and suggests a fix for each failure.${' '}
      <${Act} act=${async () => set(await request('GET', path))}>${findings ? 'Check again' : 'Check'}<//></p>
    ${findings && (wrong.length ? html`<p class="note bad">${wrong.length} of ${findings.length} checks failed. <${Copy} text=${report} label="copy the report" /></p>` : findings.some((finding) => finding.Verdict === 'WARN') ? html`<p class="note warn">No check failed, but there are warnings.</p>` : html`<p class="note good">No check failed.</p>`)}
    ${findings && html`<ul class="causes">${findings.map(
      (finding, i) => html`<li key=${i}><${Sign} tone=${/** @type {any} */ (words)[finding.Verdict]} word=${finding.Verdict} />
        <div><p><b>${finding.Check}</b>${finding.Subject !== '-' && ` ${finding.Subject}`}: ${finding.Found || RESULTS[finding.Verdict]} <span class="dim">· seen from ${finding.At}</span></p>${finding.Advice && html`<p class="advice">${capital(finding.Advice)}</p>`}</div></li>`,
    )}</ul>`}
  </section>`;
}

/** @param {{state: any, dc: string}} props */
function Servers({ state, dc }) {
  const servers = Object.values(state?.Servers ?? {}).sort((a, b) => (a.Name < b.Name ? -1 : 1));
  return html`<p>${state?.Leader ? '' : html`<b class="bad">There is no leader. </b>`}${dc} ${tolerance(state?.FailureTolerance)}.</p>
    <div class="scroll"><table class="facts wraps" aria-label="Servers">
      <thead><tr><th scope="col">Server</th><th scope="col">Role</th><th scope="col">Address</th><th scope="col">Last contact</th><th scope="col">Log index</th></tr></thead>
      <tbody>${servers.map((server) => html`<tr key=${server.ID}>
        <td class=${state.Leader && 'degraded'}><${Sign} tone=${server.Healthy ? 'good' : 'bad'} word=${server.Healthy ? 'healthy' : 'not healthy'} /> <${Link} to=${to.node(dc, server.Name)}>${server.Name}<//></td>
        <td>${server.Status}</td><td><code>${server.Address}</code></td><td class="wide">${server.Status === 'leader' ? '–' : `${spanOf(server.LastContact)} ago`}</td><td class="wide">${server.LastIndex}</td>
      </tr>`)}</tbody></table></div>`;
}

/** @param {{exports: any}} props */
function Exports({ exports }) {
  if (!exports) return null;
  if (exports.Open) return html`<p>Other datacenters may read and write all data: no <code>exports</code> block limits them.</p>`;
  return html`<ul class="plain">${exports.Rules.map((/** @type {any} */ rule) => {
    const parts = [
      rule.Services?.length && `services ${rule.Services.join(', ')}`,
      rule.KV?.length && `KV ${rule.KV.join(', ')}`,
      rule.Sessions && 'sessions',
      rule.Operations?.length && `operations ${rule.Operations.join(', ')}`,
      rule.Rate > 0 && `${rule.Rate} requests per second`,
    ];
    return html`<li key=${rule.To}><b>${rule.To}</b>: ${parts.filter(Boolean).join('; ') || 'nothing'}</li>`;
  })}</ul>`;
}

/** A span that the API tells in Go's way, such as `1m2.5s`, as it is told everywhere else. @param {string} text */
function spanOf(text) {
  const ms = parseDuration(text) || 0;
  return ms < 1000 ? trip(ms * 1000) : span(ms);
}
