/**
 * Places of datacenters on the map. Pure: the same datacenters and links have the same places, so that a map can be learned.
 *
 * Up to eight stand in a ring. Of more, those with many links stand inside, and the others at the rim beside the one they hang on. At the
 * rim they are spaced evenly from top to bottom, not by angle: then no two labels touch, however many there are.
 */

import { byName } from './order.js';

/** @typedef {{name: string, neighbours: string[]}} Linked */

/** Lines of text at the rim need so much height each, in pixels. */
export const LINE = 18;
/** Width that is kept for labels at each side, and half of what is kept between them. */
const LABEL = 230;
const BETWEEN = 70;
/** Height that is kept above and below a few datacenters for their circles and labels. */
const ABOVE = 56;
/** Half the width of a label below one of a few datacenters. Where a map is narrower than this, labels are names alone. */
const HALF = 112;
export const NARROW = 5 * HALF;

/** Height that so many datacenters need. @param {number} count */
export const heightFor = (count) => (count <= 8 ? 0 : Math.ceil(count / 2) * LINE + 2 * LINE);

/**
 * @param {Linked[]} all
 * @param {number} width
 * @param {number} height
 * @returns {Map<string, Place>}
 */
export function layout(all, width, height) {
  const sorted = [...all].sort((a, b) => byName(a.name, b.name));
  /** @type {Map<string, Place>} */
  const places = new Map();
  const middle = { x: width / 2, y: height / 2 };
  if (sorted.length <= 8) {
    const rx = Math.min(width / 2 - (width < NARROW ? HALF / 2 : HALF), height * 0.85);
    // Of an odd number, one stands at the top and none at the bottom: the ring is larger, and its middle further down.
    const lowest = sorted.length > 2 ? Math.max(...sorted.map((_, i) => -Math.cos((2 * Math.PI * i) / sorted.length))) : 1;
    const ry = (height - 2 * ABOVE) / (1 + lowest);
    const down = (ry * (1 - lowest)) / 2;
    const start = sorted.length === 2 ? Math.PI : -Math.PI / 2;
    sorted.forEach(({ name }, i) => {
      const angle = start + (2 * Math.PI * i) / sorted.length;
      const alone = sorted.length === 1;
      // Labels are turned away from the middle, where the links are.
      const up = !alone && Math.sin(angle) < -0.01;
      places.set(name, {
        x: middle.x + (alone ? 0 : rx * Math.cos(angle)),
        y: middle.y + (alone ? -12 : down + ry * Math.sin(angle)),
        label: up ? 'above' : 'below',
        room: 2 * HALF,
      });
    });
    return places;
  }
  const hubs = hubsOf(sorted);
  const linked = (/** @type {Linked} */ leaf) => hubs.filter((hub) => hub.neighbours.includes(leaf.name) || leaf.neighbours.includes(hub.name));
  const leaves = sorted.filter((dc) => !hubs.includes(dc));
  // Where most have links to several hubs, none hangs on one, and none moves when it loses a link.
  const shared = leaves.filter((dc) => linked(dc).length > 1).length > leaves.length / 2;
  const rim = leaves.map((dc) => ({ name: dc.name, hub: shared ? -1 : hubs.indexOf(linked(dc)[0]) })).sort((a, b) => a.hub - b.hub);
  const right = Math.ceil(rim.length / 2);
  const label = Math.min(LABEL, width * 0.3, width / 2 - BETWEEN);
  const rx = width / 2 - label;
  const ry = height / 2 - LINE;
  rim.forEach(({ name }, i) => {
    const onRight = i < right;
    const [nth, of] = onRight ? [i, right] : [i - right, rim.length - right];
    // Clockwise: down at the right, up at the left.
    const y = ((nth + 0.5) / of) * 2 - 1;
    const x = rx * Math.sqrt(1 - (y * 0.93) ** 2);
    places.set(name, {
      x: middle.x + (onRight ? x : -x),
      y: middle.y + (onRight ? y : -y) * ry,
      label: onRight ? 'right' : 'left',
      room: width / 2 - x,
    });
  });
  const turned = hubs.map(({ name }, i) => {
    // Inside, in the middle of what hangs on it.
    const own = rim.map((leaf, place) => (leaf.hub === i ? place : -1)).filter((place) => place >= 0);
    const turn = own.length ? (own.reduce((sum, place) => sum + place, 0) / own.length + 0.5) / rim.length : (i + 0.25) / hubs.length;
    return { name, angle: -Math.PI / 2 + 2 * Math.PI * turn };
  });
  // Each at a height of its own, so that their labels have the width between the rims.
  turned.sort((a, b) => Math.sin(a.angle) - Math.sin(b.angle)).forEach(({ name, angle }, i) => {
    const y = (((i + 0.5) / hubs.length) * 2 - 1) * 0.65;
    const x = (rx - BETWEEN) * 0.45 * Math.cos(angle);
    places.set(name, { x: middle.x + x, y: middle.y + y * ry, label: 'below', room: 2 * (rx * Math.sqrt(1 - y ** 2) - Math.abs(x)) });
  });
  return places;
}

/** Those with far more links than most; none where all are alike. @param {Linked[]} all */
function hubsOf(all) {
  const degrees = all.map((dc) => dc.neighbours.length).sort((a, b) => a - b);
  const most = Math.max(3, 2 * degrees[Math.floor(degrees.length / 2)]);
  const hubs = all.filter((dc) => dc.neighbours.length > most);
  return hubs.length <= 6 ? hubs : [];
}

/** The largest number of datacenters on a map. */
export const MOST_DRAWN = 60;

/**
 * The datacenters to draw, in their given order. The first one and the hubs always appear, followed by the most urgent ones.
 * @template {Linked} T
 * @param {T[]} all
 * @param {(dc: T) => number} urgency
 */
export function drawn(all, urgency) {
  if (all.length <= MOST_DRAWN) return all;
  const ranked = [...all].sort((a, b) => urgency(b) - urgency(a) || byName(a.name, b.name));
  const chosen = new Set([...new Set([all[0], ...hubsOf(all), ...ranked])].slice(0, MOST_DRAWN));
  return all.filter((dc) => chosen.has(dc));
}
