/** What a change of a text changes. Pure. */

/** @typedef {{kind: 'same' | 'old' | 'new' | 'gap', text: string}} Line */

/** Lines whose differences are looked for; beyond, all between the first and the last change is shown as replaced. */
const MAX_CELLS = 4_000_000;

/**
 * Lines of both texts in order, by a longest common subsequence.
 * @param {string} before
 * @param {string} after
 * @returns {Line[]}
 */
export function diff(before, after) {
  const a = before === '' ? [] : before.split('\n');
  const b = after === '' ? [] : after.split('\n');
  let head = 0;
  while (head < a.length && head < b.length && a[head] === b[head]) head += 1;
  let tail = 0;
  while (tail < a.length - head && tail < b.length - head && a[a.length - 1 - tail] === b[b.length - 1 - tail]) tail += 1;
  const same = (/** @type {string[]} */ lines) => lines.map((text) => /** @type {Line} */ ({ kind: 'same', text }));
  return [...same(a.slice(0, head)), ...between(a.slice(head, a.length - tail), b.slice(head, b.length - tail)), ...same(a.slice(a.length - tail))];
}

/** @param {string[]} a @param {string[]} b @returns {Line[]} */
function between(a, b) {
  const width = b.length + 1;
  const cells = (a.length + 1) * width;
  if (cells > MAX_CELLS) return [...a.map((text) => line('old', text)), ...b.map((text) => line('new', text))];
  // Length of the longest common part of what follows each pair of places.
  const common = new Uint32Array(cells);
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      const at = i * width + j;
      common[at] = a[i] === b[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  /** @type {Line[]} */
  const lines = [];
  let [i, j] = [0, 0];
  while (i < a.length || j < b.length) {
    const at = i * width + j;
    if (i < a.length && j < b.length && a[i] === b[j]) {
      lines.push(line('same', a[i]));
      i += 1;
      j += 1;
    } else if (j === b.length || (i < a.length && common[at + width] >= common[at + 1])) {
      lines.push(line('old', a[i]));
      i += 1;
    } else {
      lines.push(line('new', b[j]));
      j += 1;
    }
  }
  return lines;
}

/** @param {Line['kind']} kind @param {string} text @returns {Line} */
const line = (kind, text) => ({ kind, text });

/** Unchanged lines that are shown on each side of a change. */
const CONTEXT = 3;

/** Replaces each long run of unchanged lines by one line that counts them. @param {Line[]} lines @returns {Line[]} */
export function near(lines) {
  /** @type {Line[]} */
  const shown = [];
  let skipped = 0;
  lines.forEach((one, i) => {
    const isNear = lines.slice(Math.max(0, i - CONTEXT), i + CONTEXT + 1).some(({ kind }) => kind !== 'same');
    if (!isNear) skipped += 1;
    if (skipped && (isNear || i === lines.length - 1)) {
      shown.push(line('gap', `… ${skipped} unchanged ${skipped === 1 ? 'line' : 'lines'}`));
      skipped = 0;
    }
    if (isNear) shown.push(one);
  });
  return shown;
}
