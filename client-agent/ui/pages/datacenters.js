/** The map, and the same as a table: as it is and as it was, seen from any datacenter. */

import { useParameter } from '../address.js';
import { config } from '../config.js';
import { useFederation, useHistory } from '../data/federation.js';
import { useImpact } from '../data/impact.js';
import { inDc, useReads } from '../data/live.js';
import { useMayWrite } from '../data/rights.js';
import { useStates } from '../data/state.js';
import { request } from '../data/request.js';
import { Answers, Unasked } from '../parts/answers.js';
import { Act, Dialog, quoted } from '../parts/dialog.js';
import { Timeline, TimelineLegend, Trips } from '../parts/graphs.js';
import { FederationMap } from '../parts/map.js';
import { Matrix } from '../parts/matrix.js';
import { Table } from '../parts/table.js';
import { LinkChange } from '../parts/changes.js';
import { Copy, Instances } from '../parts/values.js';
import { Link, Sign, StateWord, useFirst } from '../parts/words.js';
import { drainLine } from '../model/drains.js';
import { FEW, linkLine, linkTone } from '../model/federation.js';
import { byTone } from '../model/health.js';
import { links } from '../model/history.js';
import { admitsHere } from '../model/nodes.js';
import { before, criticalAt } from '../model/past.js';
import { span } from '../model/time.js';
import { to } from '../route.js';
import { html, useEffect, useRef, useState } from '../ui.js';

/** @type {Column<Datacenter>[]} */
const COLUMNS = [
  { name: '', class: 'state', cell: (dc) => html`<${Sign} tone=${dc.state.tone} word=${dc.state.word} />` },
  { name: 'Name', class: 'main', cell: (dc) => html`<${Link} to=${to.datacenter(dc.name)}>${dc.name}<//>`, sort: (dc) => dc.name },
  { name: 'Link', class: 'line', cell: (dc) => html`<span class=${dc.link.tone}>${dc.link.text}</span>`, sort: (dc) => dc.rtt },
  { name: 'Details', class: 'wide', cell: details },
  { name: 'Instances', class: 'counted', sort: (dc) => -(dc.catalog?.critical ?? 0), cell: (dc) => html`<${Link} to=${to.services(dc.name)}><${Instances} dc=${dc} /><//>` },
];

/** The most urgent thing to say of a datacenter. @param {Datacenter} dc */
function details({ state, drains, fallback, error, why }) {
  if (state.tone === 'off' && drains?.length) return html`<span class="off">${drainLine(drains, Date.now())}</span>`;
  if (state.text) return html`<span title=${state.text}><${StateWord} state=${state} /></span>`;
  return html`<span class="dim" title=${fallback || error || why}>${fallback || error || why}</span>`;
}

/** Web interfaces of datacenters that are not in this federation, for example. */
const elsewhere = Object.entries(config.links ?? {});

/** What an agent says of links where its datacenter has no gateway. */
const NO_PATH = 'No path to datacenter';
/** Changes that are asked for: those of the last hour, unless links come and go all the time. */
const CHANGES = 1000;
/** Those that are listed. */
const LISTED = 50;
/** Minutes that the slider goes back. The list of changes goes further. */
const BACK = 60;

/**
 * All datacenters, or, where the address has a time, as they were then.
 * @param {string} from datacenter that is asked @param {number} at milliseconds; `NaN`: now
 */
function useThen(from, at) {
  const { all, answer } = useFederation(from);
  const history = useHistory(CHANGES, from);
  const places = Number.isNaN(at) || all.length > FEW ? [] : all;
  const query = (/** @type {Datacenter} */ dc) => `stale&${inDc(dc.name)}`;
  const answers = useReads(
    places.flatMap((dc) => [
      { path: `/v1/health/state/critical?${query(dc)}`, every: 30_000 },
      { path: `/v1/changes?kind=health&limit=${CHANGES}&${query(dc)}`, every: 30_000 },
    ]),
  );
  const critical = (/** @type {string} */ name) => {
    const place = places.findIndex((dc) => dc.name === name);
    const [now, journal] = answers.slice(2 * place, 2 * place + 2);
    if (place < 0 || !now?.data || !journal?.data) return undefined;
    return criticalAt(now.data, journal.data.Changes, journal.data.CompleteAfter === 0, at);
  };
  return { all: Number.isNaN(at) ? all : before(all, history, at, critical), answer, history };
}

export function Datacenters() {
  const [time, setTime] = useParameter('at');
  const [from, setFrom] = useParameter('from');
  const at = Date.parse(time);
  const { all: seen, answer, history } = useThen(from === config.datacenter ? '' : from, at);
  const states = useStates();
  const own = useImpact(states.all).all;
  // From elsewhere, only the links differ.
  const fromThere = (/** @type {Datacenter} */ dc) => {
    const known = own.find(({ name }) => name === dc.name) ?? dc;
    const link = answer?.error ? { tone: /** @type {Tone} */ ('none'), text: 'link unknown' } : { tone: linkTone(dc), text: linkLine(dc) };
    return { ...dc, state: known.state, drains: known.drains, catalog: known.catalog, isLinkKnown: !answer?.error, link };
  };
  let all = seen;
  if (Number.isNaN(at)) all = from && from !== config.datacenter ? seen.map(fromThere) : own;
  const graphs = !Number.isNaN(at) ? [] : [
    { name: 'Round trip', class: 'wide plot', cell: (/** @type {Datacenter} */ dc) => !dc.local && html`<${Trips} dc=${dc} />` },
    { name: 'Last hour', class: 'wide plot', cell: (/** @type {Datacenter} */ dc) => !dc.local && html`<${Timeline} dc=${dc} history=${history} skew=${answer?.skew} />` },
  ];
  // Only a gateway can admit a datacenter.
  const admits = [useMayWrite(config.datacenter, 'operator'), useMayWrite(config.datacenter, 'acl'), !answer?.error || answer.error === NO_PATH].every(Boolean);
  const [adding, add] = useState(false);
  const gateway = from ? '' : answer?.data?.Gateway;
  const rows = [...all].sort((a, b) => byTone(a.state.tone, b.state.tone));
  const height = all.length <= 8 ? 380 : Math.max(480, Math.min(760, innerHeight - 170));
  const map = html`<${FederationMap} all=${all} height=${all.length > 1 ? height : 200} />
    <p class="legend" aria-hidden="true">
      <span><i class="quic"></i>QUIC</span><span><i class="tcp"></i>TCP or a proxy</span><span><i class="theirs"></i>links between other datacenters</span><span><i class="cut"></i>unreachable</span>
    </p>`;
  // Only a gateway reports links. If none answers, the map still shows the datacenters that the verdict names.
  const lacksLinks = answer !== undefined && answer.data === undefined && answer.status !== 403;
  const minutes = Number.isNaN(at) ? 0 : Math.min(BACK, Math.round((Date.now() - at) / 60_000));
  const back = (/** @type {number} */ n) => setTime(n ? new Date(Date.now() - n * 60_000).toISOString() : '');
  return html`
    <header class="head"><h1 tabindex="-1">Datacenters</h1>
      ${own.length > 1 &&
      html`<label class="field">seen from
        <select value=${from || config.datacenter} onChange=${(/** @type {any} */ event) => setFrom(event.target.value === config.datacenter ? '' : event.target.value)}>
          ${own.filter((dc) => dc.reachable || dc.name === from).map(({ name }) => html`<option key=${name} value=${name} selected=${name === (from || config.datacenter)}>${name}</option>`)}
        </select></label>
      <label class="field">at
        <input type="range" min=${-BACK} max="0" value=${-minutes} aria-valuetext=${minutes ? `${minutes} minutes ago` : 'now'} onInput=${(/** @type {any} */ event) => back(-event.target.value)} />
        <output>${minutes ? `${minutes} min ago` : 'now'}</output></label>`}
      ${admits && !from && html`<button type="button" onClick=${() => add(true)}>Add a datacenter</button>`}</header>
    ${!Number.isNaN(at) && html`<p class="note warn">This is the state at ${new Date(at).toLocaleString()}. <button type="button" onClick=${() => back(0)}>Show the current state</button></p>`}
    ${from && answer && !answer.data
      ? html`<p class="note" role="alert">${from} did not report its links: ${answer.error}</p>`
      : html`<${Unasked} askAll=${states.askAll} />${!answer?.data && answer?.error === NO_PATH && own[0].state.word !== 'cut off'
      ? html`<p class="note">No gateway runs in ${config.datacenter}, so it has no links. To run a gateway, add a <code>gateway</code> block to an agent’s configuration.</p>`
      : html`<${Answers} of=${[answer]} what="the links of this datacenter">${map}<//>${lacksLinks && all.length > 1 && map}`}
    ${elsewhere.length > 0 && html`<p class="acts">See also: ${elsewhere.map(([name, url]) => html`<a key=${name} href=${url} target="_blank" rel="noreferrer">${name}</a>`)}</p>`}
    <${Table} label="Datacenters" columns=${[...COLUMNS, ...graphs]} rows=${rows} id=${(/** @type {Datacenter} */ dc) => dc.name} />
    ${all.length > 1 && graphs.length > 0 && html`<div class="wide"><${TimelineLegend} /></div>`}
    ${!from && Number.isNaN(at) && all.length > 2 && all.length <= FEW && html`<${Matrix} all=${all} />`}
    <${LinkChanges} all=${links(history).slice(0, LISTED)} first=${12} look=${(/** @type {number} */ at) => setTime(new Date(at).toISOString())} />`}
    ${adding && html`<${Join} gateway=${gateway || 'a gateway'} close=${() => add(false)} />`}`;
}

/** Makes a token with which another datacenter joins; only a gateway can. @param {{gateway: string, close: () => void}} props */
function Join({ gateway, close }) {
  const [name, setName] = useState('');
  const [made, set] = useState(/** @type {{Token: string, Expires: number} | undefined} */ (undefined));
  const command = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => command.current?.querySelector('button')?.focus(), [made]);
  return html`<${Dialog} title="Add a datacenter" close=${close}>
    ${made
      ? html`<p>Run this command on a machine in ${name} within ${span(made.Expires * 1000 - Date.now())}:</p>
          <p ref=${command}><${Copy} text=${`sudo causeway setup ${made.Token}`} /></p>
          <p class="dim">Keep the token secret. It can be used once.</p>`
      : html`<label>Name of the new datacenter<input value=${name} onInput=${(/** @type {any} */ event) => setName(event.target.value.trim())} /></label>
          ${admitsHere(gateway, config)
            ? html`<footer><${Act} class="first" disabled=${!name} act=${async () => set(await request('PUT', '/v1/federation/token', { Datacenter: name }))}>Create a join token<//><button type="button" onClick=${close}>Cancel</button></footer>`
            : html`<p>Only a gateway can create the join token. Run this command on <b>${gateway}</b>:</p>
                <p><${Copy} text=${`causeway federation token create -datacenter ${quoted(name || 'NAME')}`} /></p>`}`}
  <//>`;
}

/** @param {{all: Told[], first: number, look?: (at: number) => void}} props `first`: how many are shown at first; `look` shows the map as it was then */
export function LinkChanges({ all, first, look }) {
  const [shown, more] = useFirst(all, first);
  if (!all.length) return null;
  return html`<section><h2>Link changes</h2>
    <ul class="causes">${shown.map((change, i) => html`<${LinkChange} key=${`${change.at} ${change.dc} ${i}`} change=${change} look=${look} />`)}</ul>${more}</section>`;
}
