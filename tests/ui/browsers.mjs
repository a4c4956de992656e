// Browsers that each follow what a page follows, and draw nothing. Arguments: the address of an agent, how many browsers, and what the page wants.
// The first line of input opens them all. For each line it says what has come so far.
import { get } from 'node:http';
import { createInterface } from 'node:readline';
import { buffer } from 'node:stream/consumers';
import { gunzipSync } from 'node:zlib';

import { Hub, LINKS } from '../../client-agent/ui/data/hub.js';

const [agent, count, page] = process.argv.slice(2);
const wants = JSON.parse(page);
/**
 * Browsers that know all; milliseconds until the last first answer had arrived, and until this one thread had decoded them all; errors of the
 * agent; bytes before compression.
 */
const come = { known: 0, answered: 0, decoded: 0, errors: 0, bytes: 0 };
/** Real browsers decode side by side, each on its machine. Here, answers of more bytes than this would hold up the others: they come last. */
const LARGE = 16_384;

let began = 0;
const since = () => Math.round(performance.now() - began);
/** Answers so far, by request. */
const answers = new Map();
let missing = wants.length * Number(count);
let arrived;
const all = new Promise((done) => (arrived = done));

// What the hub needs of `fetch`. Node's own takes more of the processor for a request than the agent and its server do.
globalThis.fetch = async (path, { headers, signal }) => {
  const how = { headers: { ...headers, 'Accept-Encoding': 'gzip' }, signal };
  const answer = await new Promise((done, fail) => get(agent + path, how, done).on('error', fail));
  const sent = await buffer(answer);
  answers.set(path, (answers.get(path) ?? 0) + 1);
  if (!path.includes('index=') && answers.get(path) <= Number(count) && (missing -= 1) === 0) {
    come.answered = since();
    arrived();
  }
  if (sent.length > LARGE) await all;
  const body = answer.headers['content-encoding'] === 'gzip' ? gunzipSync(sent) : sent;
  const status = answer.statusCode;
  come.bytes += body.length;
  // A datacenter without a gateway has no links to tell of.
  if (status >= 500 && !path.startsWith(LINKS)) come.errors += 1;
  return { status, ok: status < 300, headers: { get: (name) => answer.headers[name.toLowerCase()] ?? null }, text: async () => body.toString() };
};

function open() {
  began = performance.now();
  for (let i = 0; i < Number(count); i += 1) {
    const known = new Set();
    const tab = {
      onmessage: () => {},
      postMessage: ({ key, answer }) => {
        if (answer.status === 0) come.errors += 1;
        if (known.size === wants.length) return;
        known.add(key);
        if (known.size < wants.length) return;
        come.known += 1;
        come.decoded = since();
      },
    };
    new Hub().connect(tab);
    tab.onmessage({ data: wants });
    // A tab that says nothing counts as closed.
    setInterval(() => tab.onmessage({ data: wants }), 15_000);
  }
}

createInterface({ input: process.stdin })
  .once('line', open)
  .on('line', () => console.log(JSON.stringify(come)))
  .on('close', () => process.exit());
