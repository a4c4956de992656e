/** Dialogs, and buttons that ask the agent to do something. */

import { focusHeading } from '../address.js';
import { UNSAVED, useDraft } from '../data/drafts.js';
import { messageOf } from '../data/request.js';
import { html, useEffect, useLayoutEffect, useRef, useState } from '../ui.js';
import { Copy } from './values.js';

/** Enter in a field presses the first button of its dialog or form. @param {KeyboardEvent} event */
export function enter(event) {
  const field = /** @type {HTMLElement} */ (event.target);
  if (event.key !== 'Enter' || event.isComposing || !field.matches('input:not([type=checkbox], [type=radio])')) return;
  event.preventDefault();
  /** @type {HTMLElement | null | undefined} */ (field.closest('form, dialog')?.querySelector('footer button, form button'))?.click();
}

/** @param {{title: string, close: () => void, hasDraft?: boolean, children?: any}} props `hasDraft`: closing it would lose typed text */
export function Dialog({ title, close, hasDraft = false, children }) {
  const box = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useDraft(hasDraft);
  // Effects of this kind are undone while the dialog is still in the page.
  useLayoutEffect(() => {
    const dialog = box.current;
    dialog?.showModal();
    // Where something is to be written or copied, and never on what cannot be taken back.
    /** @type {HTMLElement | null | undefined} */ (dialog?.querySelector('input, footer button:not(.danger), .copy button'))?.focus();
    return () => {
      // A dialog that is closed gives the focus back to what opened it; one that is only removed does not.
      dialog?.close();
      // The button that opened it may be gone.
      requestAnimationFrame(() => document.activeElement === document.body && focusHeading());
    };
  }, []);
  const dismiss = (/** @type {Event} */ event) => {
    event.preventDefault();
    // The result of work that is under way must have a place to appear.
    if (box.current?.querySelector('[aria-busy=true]') && !confirm('The work is not finished. Stop it, and close without its result?')) return;
    if (!hasDraft || confirm(UNSAVED)) box.current?.close();
  };
  // A browser ignores the refusal of a second `cancel`, so Esc must not get that far.
  const pressed = (/** @type {KeyboardEvent} */ event) => (event.key === 'Escape' ? dismiss(event) : enter(event));
  // The event of a dialog that was removed comes later, and must not close the next one.
  const closed = (/** @type {any} */ event) => event.target.isConnected && close();
  const cancelled = (/** @type {Event} */ event) => event.target === box.current && dismiss(event);
  return html`<dialog ref=${box} onClose=${closed} onCancel=${cancelled} onKeyDown=${pressed} aria-labelledby="dialog-title">
    <header><h2 id="dialog-title">${title}</h2><button type="button" class="quiet" aria-label="Close" onClick=${dismiss}>✕</button></header>
    ${children}
  </dialog>`;
}

/**
 * A button that does something, and says how far it is and how it ended. Work that reports its progress can be stopped, and stops when the
 * button is removed.
 * @param {{act: (work: Work) => Promise<any>, children?: any, class?: string, disabled?: boolean}} props
 */
export function Act({ act, children, class: className, disabled }) {
  const [running, setRunning] = useState(/** @type {AbortController | undefined} */ (undefined));
  const [note, setNote] = useState({ text: '', isError: false });
  useEffect(() => () => running?.abort(), [running]);
  const isLong = Boolean(running && note.text);
  useDraft(isLong, 'The work is not finished. Stop it, and leave the page?');
  const run = async () => {
    if (running) return;
    const stop = new AbortController();
    setRunning(stop);
    setNote({ text: '', isError: false });
    try {
      const result = await act({ report: (text) => setNote({ text, isError: false }), signal: stop.signal });
      setNote({ text: result?.notice ?? '', isError: false });
    } catch (error) {
      setNote({ text: messageOf(error), isError: true });
    }
    setRunning(undefined);
  };
  // A disabled button would lose the focus.
  return html`<button type="button" class=${className} disabled=${disabled && !running} aria-disabled=${running && true} aria-busy=${Boolean(running)} onClick=${run}>${children}</button>
    ${isLong && html`<button type="button" onClick=${() => running?.abort()}>Stop</button>`}
    ${note.text && html`<p class=${note.isError ? 'note bad' : 'note'} role=${note.isError ? 'alert' : 'status'}>${note.text}</p>`}`;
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

/** A labelled checkbox. @param {{checked: boolean, set: (checked: boolean) => void, disabled?: boolean, children?: any}} props */
export function Choice({ checked, set, disabled, children }) {
  return html`<label class="choice"><input type="checkbox" checked=${checked} disabled=${disabled} onChange=${(/** @type {any} */ event) => set(event.target.checked)} />${children}</label>`;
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
