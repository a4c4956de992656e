/** What the agent says of itself in the page. */

/** @type {Config} */
export const config = JSON.parse(document.documentElement.dataset.config ?? '{}');
