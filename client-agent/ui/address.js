/** The browser's address: all of what a page shows is in it. */

import { config } from './config.js';
import { mayLeave } from './data/drafts.js';
import { useEffect, useState } from './ui.js';

/** @type {Set<() => void>} */
const readers = new Set();
/** The address that the page shows, and the result of the work that led there. */
let shown = { path: location.pathname, query: location.search, notice: '' };

/** @param {string} [notice] */
function changed(notice = '') {
  shown = { path: location.pathname, query: location.search, notice };
  readers.forEach((reader) => reader());
}

// The browser has already gone back, so staying means to go forward again.
addEventListener('popstate', () => (location.pathname === shown.path || mayLeave() ? changed() : history.pushState(null, '', shown.path + shown.query)));

export const notice = () => shown.notice;

// Consul's first web interface had its pages behind a #.
if (location.hash.startsWith('#/')) history.replaceState(null, '', config.root + location.hash.slice(2));

/** What follows the root, without the query. */
const path = () => (location.pathname.startsWith(config.root) ? location.pathname.slice(config.root.length) : '');

/** The page's path; the component is drawn again when the address changes. */
export function usePath() {
  const [, draw] = useState(0);
  useEffect(() => {
    const reader = () => draw((n) => n + 1);
    readers.add(reader);
    return () => readers.delete(reader);
  }, []);
  return path();
}

/**
 * One parameter of the query, and how to change it without another entry in the browser's history.
 * @param {string} name
 * @returns {[string, (value: string) => void]}
 */
export function useParameter(name) {
  usePath();
  const value = new URLSearchParams(location.search).get(name) ?? '';
  const set = (/** @type {string} */ next) => {
    const all = new URLSearchParams(location.search);
    if (next) all.set(name, next);
    else all.delete(name);
    history.replaceState(null, '', `${location.pathname}${all.size ? `?${all}` : ''}`);
    changed();
  };
  return [value, set];
}

/** Opens another page, unless a draft keeps the user here. @param {string} address below the root @param {boolean} [stay] whether to stay where it is scrolled to */
export function open(address, stay) {
  const isSamePage = new URL(config.root + address, location.href).pathname === location.pathname;
  const leaves = isSamePage || mayLeave();
  if (leaves) history.pushState(null, '', config.root + address);
  if (leaves && !stay) scrollTo(0, 0);
  // Drawing also resets a list in which another datacenter was chosen in vain.
  changed();
  return leaves;
}

/** Leads those who use the keyboard or hear the page to its heading. */
export const focusHeading = () => /** @type {HTMLElement | null} */ (document.querySelector('h1') ?? document.querySelector('main'))?.focus({ preventScroll: true });

/** The same as `open`, and focuses the new page. @param {string} address @param {boolean} [stay] */
export function go(address, stay) {
  if (open(address, stay)) requestAnimationFrame(focusHeading);
}

/** Opens the page that shows what was saved, which is no draft any more. @param {string} address @param {string} [result] in words */
export function arrive(address, result) {
  history.pushState(null, '', config.root + address);
  scrollTo(0, 0);
  changed(result);
  requestAnimationFrame(focusHeading);
}

// Links between pages do not load anything again.
addEventListener('click', (event) => {
  const link = event.target instanceof Element ? event.target.closest('a') : null;
  const other = event.defaultPrevented || event.button !== 0 || event.metaKey || event.ctrlKey || event.shiftKey || event.altKey;
  const url = link && new URL(link.getAttribute('href') ?? '', location.href);
  if (!url || other || link.getAttribute('target') || link.getAttribute('href')?.startsWith('#')) return;
  if (url.origin !== location.origin || !url.pathname.startsWith(config.root)) return;
  event.preventDefault();
  // A long tree of keys has what was chosen beside it, unless the window is narrow.
  go(url.pathname.slice(config.root.length) + url.search, !!link.closest('[data-stay]') && matchMedia('(min-width: 821px)').matches);
});
