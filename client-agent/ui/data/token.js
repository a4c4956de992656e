/** The token that this tab shows to the agent. It is in the storage of this tab or, if it is remembered, in that of the browser. */

import { useEffect, useState } from '../ui.js';

const NAME = 'causeway.token';
/** Changes whenever somebody signs out. A tab that was closed or asleep then finds that its own token is from before. */
const SIGN_OUT = 'causeway.sign-out';

/** Storage may be forbidden; then the token lives as long as the page. */
let own = '';
let remembered = false;
/** @type {Set<(token: string) => void>} */
const readers = new Set();

/** @param {Storage} storage @param {string} name @param {string | null} value */
function keep(storage, name, value) {
  if (value) storage.setItem(name, value);
  else storage.removeItem(name);
}

function load() {
  try {
    if (sessionStorage.getItem(SIGN_OUT) !== localStorage.getItem(SIGN_OUT)) sessionStorage.removeItem(NAME);
    own = sessionStorage.getItem(NAME) ?? localStorage.getItem(NAME) ?? '';
    remembered = own !== '' && own === localStorage.getItem(NAME);
  } catch {
    // The token of the page stays.
  }
  readers.forEach((reader) => reader(own));
}
load();
addEventListener('storage', load);
addEventListener('pageshow', load);

export const token = () => own;
export const isRemembered = () => remembered;

/** The same; the component is drawn again when the token changes. */
export function useToken() {
  const [, draw] = useState(own);
  useEffect(() => {
    readers.add(draw);
    draw(own);
    return () => readers.delete(draw);
  }, []);
  return own;
}

/** @param {string} value empty: signs out in all tabs @param {boolean} remember beyond this tab */
export function setToken(value, remember) {
  own = value;
  try {
    if (!value) localStorage.setItem(SIGN_OUT, String(Math.random()));
    keep(sessionStorage, SIGN_OUT, localStorage.getItem(SIGN_OUT));
    keep(sessionStorage, NAME, remember ? '' : value);
    keep(localStorage, NAME, remember ? value : '');
  } catch {
    // It is not kept, then.
  }
  load();
}
