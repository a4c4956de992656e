/** JSON in which the flags of keys keep all their 64 bits. Those that a `number` would round are a `bigint`. Pure. */

/** A number of 16 digits may be rounded. Texts without one skip the reviver, which takes several times as long. */
const LONG_FLAGS = /"flags"\s*:\s*\d{16}/i;

/** @param {string} name @param {any} value @param {{source: string}} [context] */
function revive(name, value, context) {
  if (name.toLowerCase() !== 'flags' || !Number.isInteger(value) || Number.isSafeInteger(value)) return value;
  if (!context) throw new Error('This browser would round the flags of a key. Use a newer one.');
  return BigInt(context.source);
}

/** @param {string} text */
export const parse = (text) => JSON.parse(text, LONG_FLAGS.test(text) ? revive : undefined);

/** @param {unknown} value @param {string} [indent] */
export const stringify = (value, indent) => JSON.stringify(value, (_, part) => (typeof part === 'bigint' ? /** @type {any} */ (JSON).rawJSON(String(part)) : part), indent);
