/** The search of lists. Pure. */

/**
 * Whether a text has each word that is searched for, in any order and case; a word behind `-` must be missing.
 * @param {string} search
 * @returns {(text: string) => boolean}
 */
export function matcher(search) {
  const words = search.toLowerCase().split(/\s+/).filter((word) => word !== '' && word !== '-');
  if (!words.length) return () => true;
  return (text) => {
    const lower = text.toLowerCase();
    return words.every((word) => (word.startsWith('-') ? !lower.includes(word.slice(1)) : lower.includes(word)));
  };
}

/** A text that `<` orders much like `byName`; for thousands of names, where that is slow. @param {string} name */
export const sortKey = (name) => name.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(20, '0'));
