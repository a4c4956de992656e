/** Tables of any length: only rows that are seen are drawn. */

import { useParameter } from '../address.js';
import { matcher } from '../model/filter.js';
import { byName } from '../model/order.js';
import { html, useEffect, useMemo, useRef, useState } from '../ui.js';

/** Height of a row in pixels, as the style sheet has it. */
export const ROW = 34;
/** Rows beyond the edges that are drawn, too, so that Tab and scrolling find something there. */
const MORE = 12;
/** Lists up to here are drawn whole: the browser's own search finds all of them. */
const WHOLE = 150;

/**
 * The rows of a list that are seen.
 * @param {{current: HTMLElement | null}} list @param {number} count @param {number} height of a row
 * @returns {[number, number]} the first, and the one behind the last
 */
export function useSeen(list, count, height) {
  const [seen, set] = useState(/** @type {[number, number]} */ ([0, 60]));
  useEffect(() => {
    const look = () => {
      const top = list.current?.getBoundingClientRect().top ?? 0;
      // By steps, so that not every pixel draws anew.
      const first = Math.max(0, Math.floor(-top / height / MORE) * MORE - MORE);
      const last = first + Math.ceil(innerHeight / height / MORE) * MORE + 3 * MORE;
      set((before) => (before[0] === first && before[1] === last ? before : [first, last]));
    };
    look();
    addEventListener('scroll', look, { passive: true });
    addEventListener('resize', look);
    return () => {
      removeEventListener('scroll', look);
      removeEventListener('resize', look);
    };
  }, [count, height]);
  return count <= WHOLE ? [0, count] : [Math.min(seen[0], count), Math.min(seen[1], count)];
}

/**
 * @template T
 * @param {object} props
 * @param {string} props.label for those who hear the page
 * @param {Column<T>[]} props.columns
 * @param {T[]} props.rows in the order that they have before somebody sorts them
 * @param {(row: T) => string} props.id
 */
export function Table({ label, columns, rows, id }) {
  const body = useRef(/** @type {HTMLElement | null} */ (null));
  const [sort, setSort] = useParameter('sort');
  const [name, down] = sort.startsWith('-') ? [sort.slice(1), true] : [sort, false];
  const sorted = useMemo(() => {
    const by = columns.find((column) => column.name.toLowerCase() === name)?.sort;
    if (!by) return rows;
    const order = (/** @type {any} */ a, /** @type {any} */ b) => (typeof a === 'number' ? a - b : byName(a, b));
    return [...rows].sort((a, b) => (down ? -1 : 1) * order(by(a), by(b)));
  }, [rows, sort]);
  const [from, end] = useSeen(body, sorted.length, ROW);
  // One cell: more than there are columns, as where some are left out, would take width from them.
  const gap = (/** @type {number} */ count) => count > 0 && html`<tr aria-hidden="true" style=${{ height: `${count * ROW}px` }}><td></td></tr>`;
  const head = (/** @type {Column<T>} */ column) => {
    const key = column.name.toLowerCase();
    const here = key === name;
    const next = !here ? key : down ? '' : `-${key}`;
    return html`<th key=${key} scope="col" class=${column.class} aria-sort=${here ? (down ? 'descending' : 'ascending') : undefined}>
      ${column.sort ? html`<button type="button" onClick=${() => setSort(next)}>${column.name}${here ? (down ? ' ↓' : ' ↑') : ''}</button>` : column.name || html`<span class="heard">State</span>`}
    </th>`;
  };
  return html`<table class="rows" aria-rowcount=${sorted.length + 1}>
    <caption class="heard">${label}</caption>
    <thead><tr aria-rowindex="1">${columns.map(head)}</tr></thead>
    <tbody ref=${body}>
      ${gap(from)}
      ${sorted.slice(from, end).map(
        (row, i) => html`<tr key=${id(row)} aria-rowindex=${from + i + 2}>
          ${columns.map((column) => html`<td key=${column.name} class=${column.class}>${column.cell(row)}</td>`)}
        </tr>`,
      )}
      ${gap(sorted.length - end)}
    </tbody>
  </table>`;
}

/**
 * The search of a page, kept in its address. `/` leads to it from anywhere.
 * @param {{label: string, shown: number, all: number, units: [string, string]}} props `units`: what is searched, one and many
 */
export function Search({ label, shown, all, units: [one, many] }) {
  const [value, set] = useParameter('filter');
  const pressed = (/** @type {any} */ event) => {
    if (event.key !== 'Escape') return;
    if (value) set('');
    else event.target.blur();
  };
  return html`<div class="search" role="search">
    <input type="search" placeholder=${`${label}  ( / )`} aria-label=${label} value=${value} onKeyDown=${pressed} onInput=${(/** @type {any} */ event) => set(event.target.value)} />
    <span class="dim" role="status">${all > 0 && `${shown === all ? '' : `${shown} of `}${all} ${all === 1 ? one : many}`}</span>
  </div>`;
}

/**
 * What the search of the address leaves of some rows.
 * @template T @param {T[]} rows @param {(row: T) => string} text
 * @param {(row: T) => string} [name] if it is given, the row whose name was typed comes first
 * @returns {T[]}
 */
export function useSearch(rows, text, name) {
  const [value] = useParameter('filter');
  return useMemo(() => {
    if (!value) return rows;
    const matches = matcher(value);
    const isNamed = (/** @type {T} */ row) => Number(name?.(row).toLowerCase() === value.trim().toLowerCase());
    return rows.filter((row) => matches(text(row))).sort((a, b) => isNamed(b) - isNamed(a));
  }, [rows, value]);
}
