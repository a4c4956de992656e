/** Names in the order that people expect: `web-2` before `web-10`. */
export const byName = new Intl.Collator('en', { numeric: true }).compare;
