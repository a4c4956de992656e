/** What somebody has typed and not saved, and work that is under way. Whatever would end them asks first. */

import { useLayoutEffect } from '../ui.js';

/** The question that each of them asks. @type {Set<{question: string}>} */
const drafts = new Set();

export const UNSAVED = 'Discard what you have typed?';

addEventListener('beforeunload', (event) => drafts.size > 0 && event.preventDefault());

export const hasDraft = () => drafts.size > 0;

/** Whether the page may be left: nothing would be lost, or the user agrees. */
export function mayLeave() {
  const [first] = drafts;
  return !first || confirm(first.question);
}

/** Protects a draft for as long as `isOpen` holds. @param {boolean} isOpen @param {string} [question] */
export function useDraft(isOpen, question = UNSAVED) {
  useLayoutEffect(() => {
    if (!isOpen) return;
    const draft = { question };
    drafts.add(draft);
    return () => drafts.delete(draft);
  }, [isOpen, question]);
}
