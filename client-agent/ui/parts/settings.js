/** The dialog that is on every page: token, theme, keys. */

import { config } from '../config.js';
import { Refusal, request } from '../data/request.js';
import { OWN } from '../data/identity.js';
import { isRemembered, setToken, token } from '../data/token.js';
import { html, useState } from '../ui.js';
import { Act, Choice, Dialog } from './dialog.js';

const KEYS = [
  ['/', 'search this page'],
  ['1 … 6', 'open a page of the menu'],
  ['t', 'open the settings'],
  ['Esc', 'close a dialog, clear a search'],
];

/** @param {string} theme */
function setTheme(theme) {
  if (theme) document.documentElement.dataset.theme = theme;
  else delete document.documentElement.dataset.theme;
  try {
    if (theme) localStorage.setItem('causeway.theme', theme);
    else localStorage.removeItem('causeway.theme');
  } catch {
    // It holds for this page.
  }
}

/** @param {{close: () => void}} props */
export function Settings({ close }) {
  const [value, setValue] = useState(token());
  const [remember, setRemember] = useState(isRemembered());
  const use = async (/** @type {string} */ secret) => {
    const [odd] = secret.match(/[^!-~]/u) ?? [];
    if (odd) throw new Error(`No token contains the character “${odd}”. Paste the SecretID alone, without quotes or spaces.`);
    if (secret) {
      try {
        await request('GET', OWN, undefined, secret);
      } catch (refusal) {
        // An agent that cannot ask its servers does not say whether the token is valid.
        if (refusal instanceof Refusal && refusal.status === 403) throw new Error('The agent does not know this token. Check that it is complete and has not expired.');
      }
    }
    setToken(secret, remember);
    close();
  };
  const theme = document.documentElement.dataset.theme ?? '';
  return html`<${Dialog} title="Settings" close=${close}>
    ${config.acls ? html`<form>
      <label>Token (SecretID)<input type="password" autocomplete="off" onFocus=${(/** @type {any} */ event) => event.target.select()} value=${value} onInput=${(/** @type {any} */ event) => setValue(event.target.value)} /></label>
      <${Choice} checked=${remember} set=${setRemember}>Remember the token in all tabs, also after they are closed<//>
      <footer><${Act} class="first" disabled=${!value.trim()} act=${() => use(value.trim())}>Use token<//><button type="button" onClick=${() => use('')}>Sign out</button></footer>
      <p class="dim">Signing out forgets the tokens of all tabs. Without a token, the agent’s default token is used, if it has one.</p>
    </form>` : html`<p class="dim">Access control is off: no token is needed.</p>`}
    <fieldset>
      <legend>Theme</legend>
      ${[['', 'System'], ['light', 'Light'], ['dark', 'Dark']].map(
        ([id, name]) => html`<label class="choice" key=${id}><input type="radio" name="theme" checked=${theme === id} onChange=${() => setTheme(id)} />${name}</label>`,
      )}
    </fieldset>
    <h3>Keyboard shortcuts</h3>
    <dl class="pairs">${KEYS.map(([key, what]) => html`<dt key=${key}><kbd>${key}</kbd></dt><dd>${what}</dd>`)}</dl>
  <//>`;
}
