/** Times as people say them. Pure. */

const UNITS = /** @type {const} */ ([
  [86_400_000, 'd'],
  [3_600_000, 'h'],
  [60_000, 'min'],
  [1000, 's'],
]);

/** A span by its largest unit, or two where the first is small: `42 s`, `1 h 20 min`. @param {number} ms @param {boolean} [isExact] always two, from an hour on */
export function span(ms, isExact) {
  const found = UNITS.findIndex(([unit]) => ms >= unit);
  if (found < 0) return '0 s';
  const [unit, name] = UNITS[found];
  const whole = Math.floor(ms / unit);
  const [next, nextName] = UNITS[found + 1] ?? [0, ''];
  const rest = next && (isExact || whole < 3) ? Math.floor((ms - whole * unit) / next) : 0;
  return rest && unit > 60_000 ? `${whole} ${name} ${rest} ${nextName}` : `${whole} ${name}`;
}

/** A round trip. @param {number} us microseconds */
export function trip(us) {
  const ms = us / 1000;
  return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
}

const GO = /** @type {{[unit: string]: number}} */ ({ h: 3_600_000, m: 60_000, s: 1000, ms: 1, µs: 0.001, ns: 0.000001 });

/** The milliseconds of a duration in Go's notation, such as `1m2.5s`; `NaN` for any other text. @param {string} text */
export function parseDuration(text) {
  const parts = [...text.matchAll(/(\d+(?:\.\d+)?)(ms|µs|ns|h|m|s)/g)];
  if (!parts.length || parts.map(([part]) => part).join('') !== text) return NaN;
  return parts.reduce((sum, [, value, unit]) => sum + Number(value) * GO[unit], 0);
}
