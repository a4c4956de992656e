/** The map of datacenters. All that it says, the table of datacenters says, too. */

import { config } from '../config.js';
import { drainLine } from '../model/drains.js';
import { drawn, heightFor, layout, NARROW } from '../model/layout.js';
import { span } from '../model/time.js';
import { to } from '../route.js';
import { html, useEffect, useMemo, useRef, useState } from '../ui.js';
import { SHAPES } from './words.js';

/** Width of a letter beside a name, in pixels, in fonts that are wide. */
const LETTER = 6.6;

const pen = document.createElement('canvas').getContext('2d');
/** Widths that were measured. @type {Map<string, number>} */
const widths = new Map();

/** The width of a name, as the style sheet has it. @param {string} name */
function widthOf(name) {
  if (pen && !widths.has(name)) {
    pen.font = `600 13px ${getComputedStyle(document.documentElement).fontFamily}`;
    widths.set(name, pen.measureText(name).width);
  }
  return widths.get(name) ?? 0;
}

/** A name that has room; those that differ at their end stay apart. @param {string} name @param {number} room */
function shortened(name, room) {
  let short = name;
  for (let left = name.length - 5; left > 0 && widthOf(short) > room; left -= 1) short = `${name.slice(0, left)}…${name.slice(-3)}`;
  return short;
}

/** @param {{all: Datacenter[], height: number}} props */
export function FederationMap({ all: known, height: wanted }) {
  const all = drawn(known, (dc) => ['good', 'none', 'off', 'warn', 'bad'].indexOf(dc.state.tone));
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const [width, setWidth] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(Math.round(entry.contentRect.width)));
    if (box.current) observer.observe(box.current);
    return () => observer.disconnect();
  }, []);
  const height = Math.max(wanted, heightFor(all.length));
  const shape = JSON.stringify(all.map(({ name, neighbours }) => [name, neighbours]));
  const places = useMemo(() => layout(all, width, height), [shape, width, height]);
  const few = all.length <= 8;
  return html`<div class=${few ? 'map' : 'map many'} ref=${box} style=${{ height: `${height}px` }}>
    ${width > 0 &&
    html`<svg width=${width} height=${height} viewBox=${`0 0 ${width} ${height}`} role="group" aria-label="Map of datacenters">
      <g class="links" aria-hidden="true">${links(all).map(({ a, b, kind }) => line(places.get(a), places.get(b), `${a} ${b}`, kind))}</g>
      ${all.map((dc) => html`<${Spot} key=${dc.name} dc=${dc} place=${places.get(dc.name)} few=${few} brief=${width < (few ? NARROW : 900)} />`)}
    </svg>`}
  </div>
  ${all.length < known.length && html`<p class="note">The map shows ${all.length} of ${known.length} datacenters: this one, the hubs, and then those in the worst state.</p>`}`;
}

/**
 * Each link once: our own ones as we know them, others as their datacenters tell.
 * @param {Datacenter[]} all
 */
function links(all) {
  const [own] = all;
  const known = new Set(all.map((dc) => dc.name));
  /** @type {{a: string, b: string, kind: string}[]} */
  const found = [];
  const seen = new Set();
  for (const dc of all) {
    for (const other of dc.neighbours) {
      const [a, b] = [dc.name, other].sort();
      if (!known.has(other) || seen.has(`${a} ${b}`)) continue;
      seen.add(`${a} ${b}`);
      const far = own.name === a || own.name === b ? all.find(({ name }) => name === (own.name === a ? b : a)) : undefined;
      const cut = [a, b].some((name) => !all.find((one) => one.name === name)?.reachable);
      // Who is our neighbour, and reached by a relay now, has lost its direct link.
      const kind = cut ? 'cut' : !far ? 'theirs' : far.path === 'relay' ? 'theirs lost' : `own ${far.link.tone} ${far.path}`;
      found.push({ a, b, kind: dc.isLinkKnown ? kind : 'unknown' });
    }
  }
  return found;
}

/** @param {Place | undefined} a @param {Place | undefined} b @param {string} key @param {string} kind */
const line = (a, b, key, kind) => a && b && html`<line key=${key} class=${kind} x1=${a.x} y1=${a.y} x2=${b.x} y2=${b.y} />`;

/** What is wrong with a datacenter, unless the words for its link say so. @param {Datacenter} dc */
function trouble({ state, link, catalog, left }) {
  if (left || link.tone === 'bad' || (state.word === 'unknown' && link.tone === 'none')) return '';
  if (state.tone === 'bad' || !state.isCurrent) return state.since === undefined ? state.word : `${state.word} for ${span(Date.now() - state.since)}`;
  return catalog?.critical ? `${catalog.critical} failing` : '';
}

/** @param {{dc: Datacenter, place: Place | undefined, few: boolean, brief: boolean}} props */
function Spot({ dc, place, few, brief }) {
  if (!place) return null;
  const { x, y, label } = place;
  const state = dc.state.tone;
  const middle = label === 'above' || label === 'below';
  const r = few ? 17 : middle ? 9 : 5.5;
  const words = dc.link.text;
  const failing = trouble(dc);
  const drain = drainLine(dc.drains, Date.now());
  const side = label === 'right' ? r + 6 : -r - 6;
  const name = few ? dc.name : shortened(dc.name, place.room - r - 8);
  // At the rim it says what there is room for, the worst first.
  const room = few || middle ? Infinity : (place.room - r - 18 - widthOf(name)) / LETTER;
  const cut = dc.state.isCurrent ? '' : dc.state.word;
  const drained = drain && !middle && !cut ? [[drain, ''], ['drained', '']] : [];
  const said = [...drained, [words, failing], failing && !cut ? ['', failing] : [words, ''], [cut || dc.path, '']].find(([a, b]) => a.length + b.length <= room) ?? ['', ''];
  const link = html`<tspan class=${drained.includes(said) ? 'off' : dc.link.tone}>${said[0]}</tspan>`;
  const services = said[1] && html`<tspan class=${state === 'off' ? 'warn' : state} dx=${said[0] && 5}>${said[1]}</tspan>`;
  // Beside each other in the middle of a small map, labels have room for the name alone.
  const text = middle
    ? html`<text class=${label} x=${x} y=${label === 'above' ? y - r - (brief ? 9 : 24) : y + r + 16}><tspan class="name">${name}</tspan>${!brief && drain && html`<tspan class="off" dx="6">${drain}</tspan>`}${!brief && html`<tspan x=${x} dy="15">${link}${services}</tspan>`}</text>`
    : html`<text class=${label} x=${x + side} y=${y + 4}><tspan class="name">${name}</tspan><tspan dx="6">${link}${services}</tspan></text>`;
  const spoken = [dc.name, words, drain, failing].filter(Boolean).join(', ');
  return html`<a href=${config.root + to.datacenter(dc.name)} aria-label=${spoken} class=${`spot ${state} ${dc.state.isCurrent ? '' : 'away'} ${dc.local ? 'here' : ''}`}>
    <title>${spoken}. ${dc.state.word}</title>
    <circle cx=${x} cy=${y} r=${r} />
    ${few && html`<path d=${SHAPES[state]} transform=${`translate(${x - 12} ${y - 12}) scale(1.5)`} />`}
    ${text}
  </a>`;
}
