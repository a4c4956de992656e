/** Dialogs, and buttons that ask the agent to do something. */

import { html, useEffect, useLayoutEffect, useRef, useState } from '../ui.js';
import { Copy } from './values.js';

/** Enter in a field presses the first button of its dialog or form. @param {KeyboardEvent} event */
export function enter(event) {
  const field = /** @type {HTMLElement} */ (event.target);
  if (event.key !== 'Enter' || event.isComposing || !field.matches('input:not([type=checkbox], [type=radio])')) return;
  event.preventDefault();
  /** @type {HTMLElement | null | undefined} */ (field.closest('form, dialog')?.querySelector('footer button, form button'))?.click();
}

/** @param {{title: string, close: () => void, children?: any}} props */
export function Dialog({ title, close, children }) {
  const box = useRef(/** @type {HTMLDialogElement | null} */ (null));
  // Effects of this kind are undone while the dialog is still in the page.
  useLayoutEffect(() => {
    const dialog = box.current;
    dialog?.showModal();
    // Where something is to be written or copied, and never on what cannot be taken back.
    /** @type {HTMLElement | null | undefined} */ (dialog?.querySelector('input, footer button:not(.danger), .copy button'))?.focus();
    // A dialog that is closed gives the focus back to what opened it; one that is only removed does not.
    return () => dialog?.close();
  }, []);
  // The event of a dialog that was removed comes later, and must not close the next one.
  const closed = (/** @type {any} */ event) => event.target.isConnected && close();
  return html`<dialog ref=${box} onClose=${closed} onKeyDown=${enter} aria-labelledby="dialog-title">
    <header><h2 id="dialog-title">${title}</h2><button type="button" class="quiet" aria-label="Close" onClick=${() => box.current?.close()}>✕</button></header>
    ${children}
  </dialog>`;
}

/**
 * A button that does something and says when it failed.
 * @param {{act: () => Promise<any>, children?: any, class?: string, disabled?: boolean}} props
 */
export function Act({ act, children, class: className, disabled }) {
  const [state, set] = useState(/** @type {'' | 'busy' | {error: string}} */ (''));
  const here = useRef(true);
  useEffect(() => () => void (here.current = false), []);
  const run = async () => {
    set('busy');
    try {
      await act();
      if (here.current) set('');
    } catch (error) {
      if (here.current) set({ error: error instanceof Error ? error.message : String(error) });
    }
  };
  return html`<button type="button" class=${className} disabled=${disabled || state === 'busy'} aria-busy=${state === 'busy'} onClick=${run}>${children}</button>
    ${typeof state === 'object' && html`<p class="note bad" role="alert">${state.error}</p>`}`;
}

/**
 * A labelled field: a list to choose from if it has `options`, several lines if it has `rows`, and otherwise one line.
 * @param {{label: string, set: (value: string) => void, options?: string[][], rows?: number, name?: string, value: string, placeholder?: string}} props
 *   `options`: pairs of a value and its text
 */
export function Field({ label, set, options, ...more }) {
  const tag = options ? 'select' : more.rows ? 'textarea' : 'input';
  const changed = (/** @type {any} */ event) => set(event.target.value);
  return html`<label>${label}<${tag} ...${more} onInput=${changed} onChange=${changed}>
    ${options?.map(([value, text]) => html`<option key=${value} value=${value}>${text}</option>`)}<//></label>`;
}

/** What only another process can do, as a command to run there. @param {{title: string, why: any, on: string, command: string, close: () => void}} props */
export function Elsewhere({ title, why, on, command, close }) {
  return html`<${Dialog} title=${title} close=${close}>
    <p>${why} Run this command on <b>${on}</b>:</p>
    <p><${Copy} text=${command} /></p>
  <//>`;
}

/** Quotes a word for a shell. @param {string} word */
export const quoted = (word) => (/^[\w.:/@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/**
 * Asks before something that cannot be taken back; `type`: a name that must be typed first, where it is more than one thing.
 * @param {{title: string, text: any, button: string, type?: string, act: () => Promise<any>, close: () => void}} props
 */
export function Confirm({ title, text, button, type, act, close }) {
  const [typed, set] = useState('');
  const done = async () => {
    await act();
    close();
  };
  return html`<${Dialog} title=${title} close=${close}>
    <p>${text}</p>
    ${type && html`<label>Type <code>${type}</code> to confirm<input value=${typed} onInput=${(/** @type {any} */ event) => set(event.target.value)} /></label>`}
    <footer><${Act} class="danger" act=${done} disabled=${type !== undefined && typed !== type}>${button}<//><button type="button" onClick=${close}>Cancel</button></footer>
  <//>`;
}
