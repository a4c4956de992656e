// Types that the modules share. They are here, and not in comments, so that browsers do not load them.

interface Config {
  /** Path of the web interface, with a slash at its end. */
  root: string;
  /** Datacenter of the agent. */
  datacenter: string;
  /** Node name of the agent. */
  node: string;
  /** Domain of DNS. */
  domain: string;
  version: string;
  /** Whether there is access control. */
  acls: boolean;
  /** Whether it denies what no rule allows. */
  denies: boolean;
  /** Addresses of other pages. */
  links: {[name: string]: string};
  /** Address of a service's dashboard, with `{{Service.Name}}` and `{{Datacenter}}`; empty: none. */
  dashboard: string;
}

/** What a tab wants to be told of. */
interface Want {
  /** Path of the API. */
  path: string;
  token: string;
  /** Milliseconds between reads, instead of waiting for a change. */
  every?: number;
  /** Seconds that a read waits at most, where an answer also has what is measured. */
  wait?: number;
  /** Grows of a journal, whose answers to a wait have what is new alone: changes of it that are kept. */
  grows?: number;
  /** Where it is given, the path is read again when this is another, instead of waiting. */
  version?: string;
  /** Whether it may take minutes on a thin line, and so must leave a connection to the quick reads. */
  isSlow?: boolean;
  /** ID of the answer that the tab has. */
  have?: number;
}

/** What the agent says, or said last. */
interface Answer {
  id: number;
  /** 0: nothing; the agent does not answer. */
  status: number;
  /** The last that was told. */
  data?: any;
  /** When `data` arrived, milliseconds by this browser's clock. */
  at?: number;
  /** Index of what it tells. */
  index?: number;
  /** Why it is not of now, or why there is none. */
  error?: string;
  /** When `data` was current, milliseconds by this browser's clock; missing: now. */
  asOf?: number;
  /** Whether the token sees only a part. */
  filtered?: boolean;
  /** Datacenter that answered, where it may be another than was asked. */
  from?: string;
  /** Milliseconds that the agent's clock is ahead of this browser's. */
  skew: number;
}

interface Follow {
  /** Path of the API. */
  path: string;
  every?: number;
  wait?: number;
  grows?: number;
  version?: string;
  isSlow?: boolean;
}

interface Route {
  page: 'now' | 'datacenters' | 'datacenter' | 'services' | 'service' | 'nodes' | 'node' | 'keys' | 'access' | 'missing';
  /** Datacenter; of services also `any`. */
  dc?: string;
  /** Name of a service, node, or item of access control. */
  name?: string;
  /** Kind of items of access control. */
  kind?: string;
  /** A key, or (at its end a slash, or nothing at all) the folder that is open. */
  key?: string;
  /** Whether a key is to be made in that folder. */
  make?: boolean;
  /** There is no such page. */
  why?: string;
}

/** `bad`: an outage; `off`: planned, such as maintenance or a drain; `none`: nothing is known. */
type Tone = 'bad' | 'warn' | 'off' | 'good' | 'none';

/** A check as the API gives it. */
interface Check {
  Node: string;
  CheckID: string;
  Name: string;
  Status: string;
  Notes: string;
  Output: string;
  ServiceID: string;
  ServiceName: string;
  /** How it is checked. */
  Type?: string;
  /** When its status changed last. */
  StatusTime?: string;
}

/** One thing that is wrong, however many checks say so. */
interface Cause {
  id: string;
  tone: Tone;
  dc: string;
  /** The one node that it is about. */
  node?: string;
  service?: string;
  what: string;
  /** Whether another instance holds its role. */
  isStandby?: boolean;
  /** Instances that it concerns. */
  instances: number;
  /** Output of the first check. */
  output: string;
  since?: number;
  /** When it was so, where its datacenter cannot be reached, in milliseconds by this browser's clock. */
  asOf?: number;
}

/** The state of a datacenter, as `model/state.js` derives it. */
interface State {
  tone: Tone;
  word: string;
  /** The cause, as a sentence without its full stop; may be empty. */
  text: string;
  /** When it began, or was last known, in milliseconds by this browser's clock. */
  since?: number;
  /** Whether what the datacenter answers is current. */
  isCurrent: boolean;
}

type LinkState = {tone: Tone, text: string};

/** What states are derived from. The first verdict is that of all datacenters, or of our own. */
type Evidence = {links?: Answer, verdicts: (Answer | undefined)[], now: number};

/** What every page gets from the frame. */
interface States {
  /** Our own first. */
  all: Datacenter[];
  /** The datacenter on the page. */
  shown: string;
  links?: Answer;
  verdict?: Answer;
  /** Whether asking all datacenters would open links. */
  isLarge: boolean;
  /** Asks them all the same; missing if they are asked. */
  askAll?: () => void;
}

/** The response of `/v1/internal/what-if/`, as far as a drain needs it. */
interface Forecast {
  Moved: {[service: string]: string};
  Away: {[service: string]: string};
  Unmoved: {[service: string]: string};
  Held: {[service: string]: string};
  Warnings: string[];
  Notes: string[];
  MovesNothing: boolean;
}

/** What long work gets from its button. */
type Work = {report: (progress: string) => void, signal: AbortSignal};

interface Datacenter {
  name: string;
  state: State;
  link: LinkState;
  /** Its part of the verdict. */
  findings: Finding[];
  /** Whether it is the one that was asked. */
  local: boolean;
  /** Whether that is another than our own. */
  other?: boolean;
  /** Whether a gateway tells how it is linked now. Otherwise the fields on its link are old or empty. */
  isLinkKnown: boolean;
  reachable: boolean;
  /** It left the federation. */
  left: boolean;
  /** Milliseconds in this state. */
  since: number;
  /** Transport of the way to it. */
  path: 'quic' | 'tcp' | 'proxy' | 'relay' | '';
  /** Datacenter that relays. */
  via: string;
  /** Why this path was chosen. */
  why: string;
  /** Microseconds; 0: not known. */
  rtt: number;
  /** Milliseconds since it fell back to a worse way. */
  worseFor?: number;
  /** Reason of that. */
  fallback: string;
  /** Share of packets that were lost in the last minute. */
  loss: number;
  /** Datacenters that it has links to, or had when it was reached last. */
  neighbours: string[];
  /** `critical` includes instances in maintenance until `described` has counted them apart. */
  catalog?: {services: number, instances: number, passing: number, warning: number, critical: number, maintenance?: number, version: string};
  /** Drains of this datacenter. */
  drains?: Drain[];
  /** Recent round trips. */
  trips?: Trip[];
  error: string;
  /** As the API has it. */
  raw: any;
}

/** A round trip in microseconds, and when it was seen. */
type Trip = {at: number, us: number};

interface Drain {
  /** The datacenter that is avoided. */
  dc: string;
  /** Empty: all services. */
  service: string;
  reason: string;
  /** Percentage of the lookups that stay. */
  keep: number;
  /** Milliseconds by this browser's clock. */
  ends: number;
  /** Connections through the gateways that still lead there. */
  open: number;
  /** Whether all datacenters that follow it have counted theirs. */
  isCounted: boolean;
  /** Datacenters that follow it. */
  by: string[];
  /** Datacenters whose list lacks it. */
  missing: string[];
}

/** How a datacenter was reached until then, and how since then. */
interface LinkChange {
  Time: string;
  Datacenter: string;
  /** Empty: the gateway did not know it. */
  Was: '' | 'linked' | 'unreachable' | 'left';
  WasPath: string;
  State: 'linked' | 'unreachable' | 'left';
  Path: string;
  Reason: string;
}

/** The last change last; none is missing since then. */
type LinkHistory = {Since?: string, Changes: LinkChange[]};

type Told = {dc: string, tone: Tone, text: string, output: string, at: number};

/** A change as the API gives it; which fields there are depends on its kind. */
interface Change {
  Index: number;
  Kind: 'health' | 'registration' | 'key' | 'leader';
  Time?: string;
  Node?: string;
  CheckID?: string;
  CheckName?: string;
  ServiceID?: string;
  ServiceName?: string;
  /** Empty: the check is new. */
  Was?: string;
  /** Empty: the check was removed. */
  Status?: string;
  Output?: string;
  Key?: string;
  Action?: 'added' | 'changed' | 'removed';
}

/** Changes up to an index may be missing; the last one comes last. */
type Journal = {CompleteAfter: number, Changes: Change[]};

/** A service as `/v1/internal/ui/services` counts it. */
interface Summary {
  Name: string;
  Tags: string[] | null;
  Nodes: string[];
  InstanceCount: number;
  ChecksPassing: number;
  ChecksWarning: number;
  ChecksCritical: number;
}

interface Column<T> {
  name: string;
  cell: (row: T) => any;
  /** By what it can be sorted. */
  sort?: (row: T) => string | number;
  /** `wide`: left out on narrow screens; `number`, `counted`, `state`, `main`. */
  class?: string;
}

/** `room`: width for its label. */
type Place = {x: number, y: number, label: 'left' | 'right' | 'above' | 'below', room: number};

/** A key as the API has it. */
type Entry = {Key: string, Value: string | null, Flags: number | bigint, ModifyIndex: number, ModifyTime?: string, Session?: string};

/** Of a transaction. */
type Operation = {KV: {Verb: string, Key: string, Value?: string | null, Flags?: number | bigint, Index?: number}};

/** A row of the Nodes page. */
interface NodeRow {
  name: string;
  address: string;
  /** Its release of Causeway; empty if it is not known. */
  release: string;
  meta: string[];
  tone: Tone;
  failing: Check[];
  said: string;
  since?: number;
  /** The text that is searched. */
  text: string;
}

/** A row of the Services page. */
interface Service {
  name: string;
  tone: Tone;
  word: string;
  tags: string[];
  instances: number;
  checks: { bad: number; warn: number; off: number; good: number; none: number };
  nodes: string[];
  places: { dc: string; tone: Tone }[];
  /** The text that is searched. */
  text: string;
  /** The key by which names are sorted. */
  key: string;
}

/** An instance of a `Target`. */
interface Considered {
  Node: string;
  ID: string;
  Address: string;
  Weight: number;
  LeftOut: string;
}

/** A target of a `Decision`. */
interface Target {
  Datacenter: string;
  Service: string;
  Subset: string;
  Chosen: boolean;
  Reason: string;
  AgeMs: number | null;
  Instances: Considered[];
  Hidden: number;
}

/** The response of `/v1/internal/resolve`. */
interface Decision {
  Rules: string[];
  Targets: Target[];
  Skipped: string[];
  Addresses: string[];
  IsVirtual: boolean;
  Error: string;
}

/** An entry of `/v1/health/verdict`. */
interface Verdict {
  Datacenter: string;
  State: 'healthy' | 'failing' | 'unavailable' | 'hidden';
  Findings: Finding[];
}

interface Finding {
  Name: string;
  Severity: string;
  Subject: string;
  Summary: string;
  Detail: string;
  Impact: string;
  Advice: string;
  Since: string | null;
  Cause?: { Datacenter: string; Name: string } | null;
  Application?: boolean;
  Services?: string[];
  ServedBy?: string;
}
