/** Edits the value of a key. Nothing that the agent answers replaces the draft, and a save replaces only the version that was shown. */

import { mayLeave, useDraft } from '../data/drafts.js';
import { request } from '../data/request.js';
import { diff, near } from '../model/diff.js';
import { bytes, textOf } from '../model/keys.js';
import { edited, opened, stored } from '../model/text.js';
import { html, useLayoutEffect, useMemo, useRef, useState } from '../ui.js';
import { Act } from './dialog.js';

/** What a save replaces. The index of a key that does not exist is 0. @typedef {{index: number, flags: Entry['Flags'], text?: string}} Version */

/** @param {Entry} entry @returns {Version} */
const versionOf = (entry) => ({ index: entry.ModifyIndex, flags: entry.Flags, text: textOf(bytes(entry.Value)) });

/** @param {{path: string, entry: Entry, answer?: Answer, close: () => void}} props `entry`: as it was opened; `answer`: the latest read */
export function Editor({ path, entry, answer, close }) {
  const [base, setBase] = useState(() => versionOf(entry));
  const [text, setText] = useState(() => opened(base.text ?? ''));
  const [reviews, review] = useState(false);
  const value = useMemo(() => stored(text), [text]);
  const isChanged = value !== base.text || base.index === 0;
  useDraft(isChanged);

  /** @type {Version} */
  const current = useMemo(() => {
    if (answer?.status === 404) return { index: 0, flags: base.flags, text: '' };
    return answer?.status === 200 && answer.asOf === undefined ? versionOf(answer.data[0]) : base;
  }, [answer, base]);
  const conflicts = current.index !== base.index;

  // Only the user's own buttons move the focus.
  const panel = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => /** @type {HTMLElement | null | undefined} */ (panel.current?.querySelector('.value'))?.focus(), [reviews]);

  const save = async () => {
    if ((await request('PUT', `${path}&cas=${base.index}&flags=${base.flags}`, value)) !== true) {
      throw new Error('Somebody else changed the entry in the meantime, so nothing was written.');
    }
    close();
  };
  const keepMine = () => {
    setBase(current);
    review(true);
  };
  const takeTheirs = () => {
    if (!mayLeave()) return;
    setBase(current);
    setText(opened(current.text ?? ''));
    review(false);
  };
  const typed = (/** @type {any} */ { target: { value: shown, selectionEnd: caret } }) => setText((before) => edited(before, shown, caret));
  const problem = answer?.error && answer.status !== 404 && html`<p class="note warn" role="status">The stored value cannot be read. Your text is kept. The cause: ${answer.error}</p>`;
  return html`<div ref=${panel}>
    ${!reviews && html`<textarea class="value" spellcheck=${false} aria-label="Value" value=${text.shown} onInput=${typed}></textarea>`}
    ${conflicts && html`<p class="note warn" role="alert">${conflictOf(current, value)}</p>`}
    ${(reviews || conflicts) && html`<${Change} before=${current.text ?? ''} after=${value} />`}
    ${problem}
    <p class="acts">
      ${conflicts && html`<button type="button" class="first" onClick=${keepMine}>Keep my version</button>`}
      ${conflicts && current.index > 0 && current.text !== undefined && html`<button type="button" onClick=${takeTheirs}>Start from their version</button>`}
      ${!conflicts && reviews && html`<${Act} class="first" act=${save}>Save<//>`}
      ${!conflicts && !reviews && html`<button type="button" class="first" disabled=${!isChanged} onClick=${() => review(true)}>Review the change</button>`}
      ${reviews && html`<button type="button" onClick=${() => review(false)}>Continue editing</button>`}
      <button type="button" onClick=${() => (value === current.text || mayLeave()) && close()}>Cancel</button>
    </p></div>`;
}

/** @param {Version} current @param {string} value */
function conflictOf(current, value) {
  if (current.index === 0) return 'Somebody else deleted or renamed the key while you were editing. Saving would create it again.';
  if (current.text === undefined) return 'Somebody else stored a binary value while you were editing. Saving would replace it.';
  if (current.text === value) return 'The stored value now equals your text.';
  return 'Somebody else changed the value while you were editing. Saving would now make the changes below.';
}

const MARKS = { same: '  ', old: '- ', new: '+ ', gap: '  ' };

/** The changed lines, with a few around them. A carriage return in a changed line is made visible. @param {{before: string, after: string}} props */
function Change({ before, after }) {
  const lines = useMemo(() => near(diff(before, after)), [before, after]);
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  // The lines before the change may be longer than the box.
  useLayoutEffect(() => {
    const first = /** @type {HTMLElement | null | undefined} */ (box.current?.querySelector('.old, .new'));
    if (first && box.current) box.current.scrollTop = first.offsetTop - box.current.clientHeight / 3;
  }, [before]);
  return html`<pre ref=${box} class="value diff" tabindex="0" aria-label="Change">${lines.map(
    ({ kind, text }, i) => html`<span key=${i} class=${kind}>${MARKS[kind]}${text.replaceAll('\r', kind === 'same' ? '' : '␍')}${'\n'}</span>`,
  )}</pre>`;
}
