/** Small graphs of a link. */

import { periods } from '../model/history.js';
import { span, trip } from '../model/time.js';
import { html } from '../ui.js';

export const HOUR = 3_600_000;

/** Round trips that this tab has seen: the API keeps none. The scale starts at zero, and an outage leaves a gap. @param {{dc: Datacenter}} props */
export function Trips({ dc: { trips = [] } }) {
  const values = trips.map(({ us }) => us).filter(Boolean);
  if (!values.length) return null;
  const [most, end] = [Math.max(...values), trips[trips.length - 1].at];
  const seen = end - trips[0].at;
  const point = (/** @type {number} */ i) => `${(98 - (96 * (end - trips[i].at)) / Math.max(seen, 60_000)).toFixed(1)} ${(19 - (16 * trips[i].us) / most).toFixed(1)}`;
  const path = trips.map(({ us }, i) => (!us ? '' : trips[i - 1]?.us ? `L${point(i)}` : `M${point(i)}h-.5`)).join('');
  const words = `Round trips of the last ${span(seen)}: ${trip(Math.min(...values))} to ${trip(most)}`;
  return html`<span class="trips" title=${words}><svg class="graph" viewBox="0 0 100 20" preserveAspectRatio="none" role="img" aria-label=${words}><path d=${path} /></svg><small>max ${trip(most)}</small></span>`;
}

/**
 * How a datacenter was reached until now, as a strip. An outage is taller than the rest, since not everybody sees colours.
 * @param {{dc: Datacenter, history: LinkHistory, length?: number, skew?: number}} props `length` in milliseconds
 */
export function Timeline({ dc, history, length = HOUR, skew = 0 }) {
  const start = Date.now() + skew - length;
  const all = periods(dc, history, start, start + length, (dc.trips?.at(-1)?.at ?? 0) + skew);
  const total = (/** @type {string} */ state) => all.reduce((sum, one) => sum + (one.state === state ? one.to - one.from : 0), 0);
  const words = `Last ${span(length)}: ${[...new Set(all.map(({ state }) => state))].map((state) => `${state} for ${span(total(state))}`).join(', ')}`;
  // Outages are drawn last and with a minimum width, so that a short one is seen.
  const bars = all.sort((a, b) => Number(a.state === 'unreachable') - Number(b.state === 'unreachable')).map(({ from, to, state }) => {
    const [width, height] = [Math.max(0.6, (100 * (to - from)) / length), state === 'unreachable' ? 20 : 8];
    return html`<rect class=${state} x=${Math.min(100 - width, (100 * (from - start)) / length)} width=${width} y=${10 - height / 2} height=${height}>
      <title>${state} for ${span(to - from)}, from ${new Date(from - skew).toLocaleTimeString()}</title></rect>`;
  });
  return html`<svg class="graph timeline" viewBox="0 0 100 20" preserveAspectRatio="none" role="img" aria-label=${words}>${bars}</svg>`;
}

export const TimelineLegend = () => html`<p class="legend" aria-hidden="true">
  ${[['quic', 'QUIC'], ['other', 'TCP, proxy or relay'], ['unreachable', 'unreachable'], ['unknown', 'no data']].map(([state, text]) => html`<span><b class=${state}></b>${text}</span>`)}</p>`;
