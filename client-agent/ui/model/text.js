/**
 * A text while it is edited. A browser's field turns every line end into `\n`, so the real ones are kept beside it. Pure.
 * @typedef {{shown: string, ends: string[]}} Text `ends` has one entry for each `\n` of `shown`
 */

const LINE_END = /\r\n|\r|\n/g;

/** @param {string} stored @returns {Text} */
export const opened = (stored) => ({ shown: stored.replace(LINE_END, '\n'), ends: stored.match(LINE_END) ?? [] });

/** @param {Text} text */
export function stored({ shown, ends }) {
  let line = 0;
  return shown.replaceAll('\n', () => ends[line++]);
}

/** @param {string} text */
const countEnds = (text) => text.split('\n').length - 1;

/**
 * The text after one input. Line ends outside the changed part stay, and new ones are like that of their line.
 * @param {Text} before @param {string} shown the content of the field
 * @param {number} caret its position after the input, which tells where a repeated character was typed or deleted
 * @returns {Text}
 */
export function edited({ shown: old, ends }, shown, caret) {
  const shorter = Math.min(old.length, shown.length);
  let [head, tail] = [0, 0];
  const isTailSame = () => old[old.length - 1 - tail] === shown[shown.length - 1 - tail];
  while (tail < Math.min(shorter, shown.length - caret) && isTailSame()) tail += 1;
  while (head + tail < shorter && old[head] === shown[head]) head += 1;
  while (head + tail < shorter && isTailSame()) tail += 1;

  const first = countEnds(old.slice(0, head));
  const removed = countEnds(old.slice(head, old.length - tail));
  // A lone `\r` before another line's `\n` would turn two line ends into one.
  const [neighbour, other] = [ends[first] ?? ends.at(-1) ?? '\n', ends.find((end) => end !== '\r')];
  const added = Array(countEnds(shown.slice(head, shown.length - tail))).fill(neighbour === '\r' ? (other ?? neighbour) : neighbour);
  return { shown, ends: [...ends.slice(0, first), ...added, ...ends.slice(first + removed)] };
}
