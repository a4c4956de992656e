/**
 * Reads the agent for all tabs of a browser.
 *
 * A browser opens six connections to an agent, and a read that waits for a change holds one. Tabs that each waited for themselves would
 * keep the seventh from loading. Here a few reads wait for all tabs; where more is followed than that, they take turns.
 */

import { grown } from '../model/journal.js';
import { parse } from '../model/json.js';

/** Reads under way at a time: one connection is left to load pages and to write. */
const BUSY = 5;
/** Those of them that wait for a change. */
const WAITING = 4;
/** Seconds that a read waits where all have a connection, and where they take turns. */
const ALONE = 55;
const IN_TURN = 2;
/** Seconds that any other read may take. The verdict waits up to 25 for a silent datacenter. */
const SLOWEST = 30;
/** The same for a slow read. The agent itself ends one that makes no progress. */
const TRANSFER = 900;
/** Milliseconds between reads of one path at least, however fast it changes. */
const REST = 100;
/** Changes that a journal tells at first. */
const LATEST = 50;
/** Milliseconds until a datacenter that is cut off is asked again. */
const RETRY = 2000;
/** Milliseconds until a tab that says nothing counts as closed, and until what nobody wants is forgotten. */
const SILENT = 90_000;
const UNWANTED = 20_000;

/** Tells how each datacenter is reached; every page follows it. */
export const LINKS = '/v1/internal/federation';

/** @param {Want} want */
export const keyOf = (want) => `${want.token}\n${want.path}`;

class Read {
  index = 0;
  /** When it is read again, and when it may be at the soonest: large answers are not made all the time. */
  due = 0;
  rests = 0;
  failures = 0;
  wanted = Date.now();
  /** Body and condition of the last answer, to tell whether there is anything new. */
  said = '';
  /** When it was last good. */
  good = 0;
  /** @type {Answer | undefined} */
  answer;
  /** @type {AbortController | undefined} */
  busy;
  waits = false;
  /** Whether the agent was seen to answer at once where a change was to be waited for. */
  hurries = false;

  /** @param {Want} want */
  constructor(want) {
    this.want = want;
  }

  /** Datacenter that is asked; empty: our own. */
  get dc() {
    return new URLSearchParams(this.want.path.split('?')[1]).get('dc') ?? '';
  }

  /** Whether it is followed by waiting for a change. */
  get follows() {
    return this.index > 0 && this.want.version === undefined && this.want.every === undefined && !this.hurries;
  }
}

export class Hub {
  /** @type {Map<string, Read>} */
  #reads = new Map();
  /** What each tab wants, with its versions. @type {Map<MessagePort, {keys: Map<string, string | undefined>, seen: number}>} */
  #tabs = new Map();
  /** How each datacenter was reached last. @type {Map<string, string>} */
  #states = new Map();
  #answers = Date.now();
  #timer = 0;

  /** @param {MessagePort} tab */
  connect(tab) {
    tab.onmessage = ({ data }) => this.#hear(tab, data);
  }

  /** Each message says all that a tab wants. @param {MessagePort} tab @param {Want[]} wants */
  #hear(tab, wants) {
    const now = Date.now();
    const before = this.#tabs.get(tab)?.keys;
    this.#tabs.set(tab, { keys: new Map(wants.map((want) => [keyOf(want), want.version])), seen: now });
    for (const want of wants) {
      const key = keyOf(want);
      const read = this.#reads.get(key) ?? new Read(want);
      this.#reads.set(key, read);
      // Another tab may still be at another version: that is no reason to read again and again.
      if ((before?.has(key) ? before.get(key) : read.want.version) !== want.version) {
        read.due = read.rests;
        // Now, and not when there is a change.
        read.index = 0;
      }
      read.want = want;
      if (read.answer && read.answer.id !== want.have) tab.postMessage({ key, answer: read.answer });
    }
    this.#go();
  }

  /** Begins what is due, and comes back for the next. */
  #go() {
    clearTimeout(this.#timer);
    const now = Date.now();
    for (const [tab, { seen }] of this.#tabs) if (now - seen > SILENT) this.#tabs.delete(tab);
    const wanted = new Set([...this.#tabs.values()].flatMap(({ keys }) => [...keys.keys()]));
    for (const [key, read] of this.#reads) {
      if (wanted.has(key)) read.wanted = now;
      else read.busy?.abort();
      if (now - read.wanted > UNWANTED) this.#reads.delete(key);
    }
    const reads = [...this.#reads].filter(([key]) => wanted.has(key)).sort(([, a], [, b]) => a.due - b.due);
    const inTurn = reads.filter(([, read]) => read.follows || (read.want.isSlow && (read.busy || read.due <= now))).length > WAITING;
    let next = now + SILENT;
    for (const [key, read] of reads) {
      if (read.busy) {
        // It waits as if it were alone, and is not any more.
        if (inTurn && read.waits && read.due > now + IN_TURN * 1000) read.busy.abort();
      } else if (read.due > now) {
        next = Math.min(next, read.due);
      } else {
        const busy = reads.filter(([, other]) => other.busy).map(([, other]) => other);
        const isLong = read.follows || read.want.isSlow;
        const free = busy.length < BUSY && (!isLong || busy.filter((other) => other.waits || other.want.isSlow).length < WAITING);
        const wait = inTurn ? IN_TURN : Math.min(ALONE, read.want.wait ?? ALONE);
        if (free) this.#read(key, read, read.follows ? wait : 0);
      }
    }
    this.#timer = setTimeout(() => this.#go(), next - now);
  }

  /** @param {string} key @param {Read} read @param {number} wait seconds */
  async #read(key, read, wait) {
    const stop = new AbortController();
    read.busy = stop;
    const { version } = read.want;
    read.waits = wait > 0;
    read.due = Date.now() + wait * 1000;
    const limit = read.want.isSlow ? TRANSFER : SLOWEST;
    const late = setTimeout(() => stop.abort('late'), (wait ? wait + 20 : limit) * 1000);
    const { path, token, grows } = read.want;
    const ask = new URLSearchParams();
    if (wait) ask.set('index', `${read.index}`);
    if (wait) ask.set('wait', `${wait}s`);
    if (grows) ask.set('limit', `${wait ? grows : Math.min(grows, LATEST)}`);
    try {
      const response = await fetch(ask.size ? `${path}${path.includes('?') ? '&' : '?'}${ask}` : path, { headers: token ? { 'X-Consul-Token': token } : {}, signal: stop.signal, cache: 'no-store' });
      this.#answered(key, read, response, await response.text());
    } catch {
      // Nobody wants it any more, or it waited for too long beside others: neither says anything of the agent.
      if (!stop.signal.aborted || stop.signal.reason === 'late') this.#failed(key, read, 0, 'the agent does not answer');
      else read.due = Date.now();
    } finally {
      clearTimeout(late);
      read.busy = undefined;
      // The answer may be older than the change that the new version stands for.
      if (read.want.version !== version) read.due = Math.min(read.due, read.rests);
      this.#go();
    }
  }

  /** @param {string} key @param {Read} read @param {Response} response @param {string} text */
  #answered(key, read, response, text) {
    const now = Date.now();
    const { headers, status } = response;
    // The agent sends no HTML, so that is the page of a proxy which does not reach it.
    if (status >= 500 && headers.get('Content-Type')?.includes('html')) return this.#failed(key, read, 0, 'the agent does not answer');
    if (status >= 500 || status === 429) return this.#failed(key, read, status, text.trim());
    const index = Number(headers.get('X-Consul-Index')) || 0;
    const after = read.waits ? read.index : 0;
    const behind = headers.get('X-Causeway-Reason') || headers.get('X-Consul-KnownLeader') === 'false' ? Number(headers.get('X-Consul-LastContact')) || 0 : undefined;
    // The last answer of a datacenter that is cut off comes at once, too.
    if (read.waits && index === read.index && now < read.due - 1000 && behind === undefined) read.hurries = true;
    // Copies in the agent's memory may learn a moment later that their datacenter is cut off.
    const cut = behind !== undefined || (this.#states.get(read.dc) ?? 'linked') !== 'linked';
    // What is missing can be waited for, too. An index that went back is of another history: begin anew.
    read.index = !cut && (response.ok || status === 404) && index >= read.index ? index : 0;
    read.failures = 0;
    read.good = now;
    // Large lists are read less often: a megabyte a second at most.
    read.rests = now + Math.max(REST, text.length / 1000);
    const pause = cut ? RETRY : response.ok ? (read.want.every ?? 30_000) : 10_000;
    read.due = Math.max(read.rests, now + (read.follows ? 0 : pause));
    const filtered = headers.get('X-Consul-Results-Filtered-By-ACLs') === 'true';
    const from = headers.get('X-Causeway-Datacenter') ?? undefined;
    const said = `${status} ${behind !== undefined} ${filtered} ${from}\n${text}`;
    // Who gives a version wants to know how new it is, though it be the same.
    if (said === read.said && (read.want.version === undefined || read.answer?.index === index)) return;
    read.said = said;
    const date = Date.parse(headers.get('Date') ?? '');
    /** @type {Answer} */
    const answer = { id: 0, at: now, status, filtered, from, index, skew: date ? date - now : 0 };
    if (!response.ok) answer.error = text.trim() || `${status} ${response.statusText}`;
    else answer.data = headers.get('Content-Type')?.includes('json') ? parse(text) : text;
    const { grows } = read.want;
    if (grows && response.ok) {
      if (read.waits && !answer.data.Changes.length) return;
      const most = read.waits ? grows : Math.min(grows, LATEST);
      answer.data = grown(read.waits ? read.answer?.data : undefined, answer.data, { after, most, kept: grows });
    }
    if (behind !== undefined) answer.asOf = now - behind;
    this.#tell(key, read, answer);
    if (read.want.path === LINKS && response.ok) this.#reached(answer.data.Sites);
  }

  /**
   * What is known of a datacenter that is cut off or back is read again at once: a read that waits for a change would tell it at its end.
   * @param {{Datacenter: string, State: string}[]} sites
   */
  #reached(sites) {
    for (const { Datacenter: dc, State: state } of sites) {
      const before = this.#states.get(dc) ?? state;
      this.#states.set(dc, state);
      if (before === state) continue;
      for (const read of this.#reads.values()) {
        if (read.dc !== dc) continue;
        read.index = 0;
        read.due = 0;
        read.busy?.abort();
      }
    }
  }

  /** What was known stays, with its age. @param {string} key @param {Read} read @param {number} status @param {string} error */
  #failed(key, read, status, error) {
    read.failures += 1;
    read.index = 0;
    read.due = Date.now() + Math.min(10_000, 500 * 2 ** read.failures);
    const said = `${status} ${error}`;
    if (said === read.said) return;
    read.said = said;
    const last = read.answer;
    this.#tell(key, read, { id: 0, status, error, data: last?.data, at: last?.at, asOf: last?.asOf ?? (read.good || undefined), skew: last?.skew ?? 0 });
  }

  /** @param {string} key @param {Read} read @param {Answer} answer */
  #tell(key, read, answer) {
    answer.id = this.#answers += 1;
    read.answer = answer;
    for (const [tab, { keys }] of this.#tabs) if (keys.has(key)) tab.postMessage({ key, answer });
  }
}
