// The messages of the API that the console reads, as JSON: 64-bit numbers are strings, bytes are base64, and a field that
// has its default is not there. The files in `proto/` say what they mean. For the type checker alone; not served.

export interface Member {
  ID: string;
  name?: string;
  clientURLs?: string[];
  isLearner?: boolean;
}

export interface Members {
  header: { member_id: string };
  members: Member[];
}

export interface Status {
  leader?: string;
  version?: string;
  dbSize?: string;
  dbSizeInUse?: string;
  errors?: string[];
}

export interface Overview {
  header: { member_id: string; revision: string; raft_term: string };
  name?: string;
  cairn_version?: string;
  etcd_version?: string;
  started?: string;
  leader?: string;
  committed_index?: string;
  applied_index?: string;
  db_size?: string;
  db_size_in_use?: string;
  quota?: string;
  disk_free?: string;
  keys?: string;
  compact_revision?: string;
  leases?: string;
  watchers?: string;
  connections?: string;
  backup?: Backup;
  peers?: Peer[];
  problems?: Problem[];
  certificates?: { expiries?: { description: string; time: string }[] };
  clock?: string;
  budget?: MemoryBudget;
  is_replica?: boolean;
  replicas?: Replica[];
  history?: { seconds?: string; floor?: string; oldest_time?: string; shortfall?: string; shortened_by?: string };
  tenants?: Tenant[];
}

export interface Problem {
  name?: string;
  severity: string;
  subject?: string;
  text: string;
  command?: string;
}

export interface Cause {
  problem: Problem;
  reporters: string[];
  subjects?: string[];
  details?: string[];
}

export interface Peer {
  id: string;
  is_connected?: boolean;
  matched_index?: string;
  round_trip_microseconds?: string;
  has_bad_link?: boolean;
  disconnected_since?: string;
}

export interface Tenant {
  name: string;
  prefix: string;
  quota: string;
  bytes?: string;
  refusals?: string;
  write_rate?: string;
  is_short_of_space?: boolean;
}

export interface Backup {
  time?: string;
  revision?: string;
  size?: string;
  error?: string;
  oldest_time?: string;
  oldest_revision?: string;
  drill_time?: string;
  has_drill_failed?: boolean;
}

export interface Replica {
  id: string;
  name?: string;
  client_urls?: string[];
  source_id?: string;
  lag?: number;
  is_current?: boolean;
  watchers?: string;
  silence?: number;
  cairn_version?: string;
}

export interface MemoryBudget {
  mode?: string;
  limit?: string;
  capacity?: string;
  reserved?: string;
  waiting?: string;
  delayed?: string;
  refused?: string;
  canceled?: string;
  clients?: BudgetClient[];
}

export interface BudgetClient {
  address?: string;
  user?: string;
  waiting?: string;
  refused?: string;
}

export interface MemberReport {
  id: string;
  name?: string;
  client_urls?: string[];
  is_learner?: boolean;
  is_reachable?: boolean;
  overview?: Overview;
  error?: string;
}

export interface Rendered {
  yaml?: string;
  previous_yaml?: string;
  has_secrets?: boolean;
}

export interface LogEntry {
  revision: string;
  time?: string;
  created?: string;
  changed?: string;
  deleted?: string;
  only_locks?: boolean;
  prefix?: string;
  keys?: { key: string; version?: string }[];
  author?: { user?: string; address?: string; user_agent?: string };
  lease?: string;
  lease_expired?: boolean;
  undo?: Undo;
}

/** The parts of a command line around the flags for the connection, and what the command skips. */
export interface Undo {
  before: string;
  after: string;
  note: string | null;
}

export interface Log {
  entries?: LogEntry[];
  next_revision?: string;
  compact_revision?: string;
  unreachable?: string[];
  is_filtered?: boolean;
}

export interface Point {
  time: string;
  reads_per_second?: number;
  writes_per_second?: number;
  p99?: number;
  db_size?: string;
}

export interface Usage {
  name?: string;
  keys?: string;
  bytes?: string;
  old_versions?: string;
  old_bytes?: string;
  is_key?: boolean;
}

export interface UsageResponse {
  total?: Usage;
  parts?: Usage[];
  next?: string;
}

export interface KeyValue {
  key: string;
  value?: string;
  mod_revision: string;
  create_revision: string;
  version: string;
  lease?: string;
}

export interface RangeResponse {
  header?: { revision: string };
  kvs?: KeyValue[];
  count?: string;
  more?: boolean;
}

export interface TxnResponse {
  header: { revision: string };
  succeeded?: boolean;
  responses?: {
    response_range?: RangeResponse;
    response_delete_range?: { deleted?: string };
    response_txn?: Omit<TxnResponse, 'header'>;
  }[];
}

export interface Version {
  revision: string;
  /** Set by the console: the revision of the range that returned it. `revision` may be compacted for this user. */
  readAt?: string;
  time?: string;
  size?: string;
  deleted?: boolean;
  lease?: string;
  version?: string;
  value?: string;
}

export interface History {
  compact_revision?: string;
  versions?: Version[];
  more?: boolean;
}

export interface TopRow {
  key?: string;
  name?: string;
  reads?: string;
  writes?: string;
  lists?: string;
  watches?: string;
  bytes?: string;
  error?: string;
  failures?: string;
  timed?: string;
  microseconds?: string;
  slowest_microseconds?: string;
}

export interface Requester {
  address?: string;
  user?: string;
  user_agent?: string;
}

export interface Finding {
  text: string;
  next_step: string;
  ended?: string;
}

export interface TimedRequest {
  process: string;
  time?: string;
  seconds?: number;
  stages?: Record<string, number>;
  client?: Requester;
  method: string;
  key?: string;
  range_end?: string;
  operations?: string;
  bytes?: string;
  code: string;
  error?: string;
}

export interface Slow {
  summary: string;
  findings?: Finding[];
  requests?: TimedRequest[];
  missing?: string[];
  seconds?: number;
  request_count?: string;
  slow_count?: string;
}

export interface ClientConnection {
  process: string;
  client?: Requester;
  age?: number;
  requests?: string;
  unread?: number;
  watch_count?: string;
  watches?: { key?: string; range_end?: string; behind?: string; behind_seconds?: number }[];
  certificate_expiry?: string;
}

export interface Clients {
  connections?: ClientConnection[];
  connection_count?: string;
  watch_count?: string;
  missing?: string[];
}

export interface Top {
  seconds?: number;
  rows?: TopRow[];
  total?: TopRow;
  members?: number;
  missing?: string[];
}

export interface Lease {
  ID: string;
  TTL?: string;
  grantedTTL?: string;
  keys?: string[];
}

export interface Locks {
  locks?: { name?: string; waiters?: Waiter[]; acquired_time?: string }[];
  more?: boolean;
  unreachable?: string[];
}

export interface Setting {
  name: string;
  default_value?: string;
  values: { value?: string; processes: string[] }[];
  differs?: boolean;
}

export interface Settings {
  settings?: Setting[];
  processes: string[];
  missing?: string[];
}

export interface Waiter {
  key: string;
  lease?: string;
  ttl?: string;
  value?: string;
  time?: string;
  author?: LogEntry['author'];
}

export interface Permissions {
  is_root?: boolean;
  editable?: { key: string; range_end: string }[];
}

export interface Folder {
  header: { revision: string };
  keys?: string;
  entries?: Entry[];
  next?: string;
  locks?: string;
}

export interface Entry {
  name: string;
  is_key?: boolean;
  keys: string;
  value?: string;
  value_size?: string;
  is_secret?: boolean;
  kind?: string;
  time?: string;
  lease?: string;
  ttl?: string;
}

/** The keys from `start` to before `end`, as bytes. An end of one zero means none. */
export interface KeyRange {
  start: string;
  end: string;
}

/** One view of the keys below a prefix. */
export interface Listing {
  /** The listed prefix, after folders with only one other folder were skipped. */
  inner: string;
  keys: number;
  summary: string;
  content: Child[];
}

/** A change that awaits confirmation. */
export interface Plan {
  /** What will change, or why nothing can. Its text must differ whenever the change does, and only then. */
  content: Child[];
  /** Missing if the change is not possible. */
  action?: {
    /** Of its button. */
    title: string;
    isDangerous: boolean;
    footnote: string;
    /** `write` affects nothing that `content` lacks, so it may proceed with less. Only `unlisted` is compared. */
    mayShrink?: boolean;
    /** What must stay the same although `content` may not show all of it. */
    unlisted?: unknown;
    /** Does not succeed if its own condition finds a change that came after the last read. */
    write: () => Promise<TxnResponse>;
    done?: (response: TxnResponse) => void;
  };
}

/** What the address names: a screen, the key or prefix it is about, and settings of the screen. */
export interface Place {
  screen: string;
  /** Bytes, as a string with a character for each. */
  at: string;
  set: URLSearchParams;
}

export interface Screen {
  /** The title of the page. */
  title: (place: Place) => string;
  /** The seconds until it is loaded again. */
  every: (place: Place) => number;
  /** Sends its requests, and builds the content. */
  show: (place: Place, signal: AbortSignal) => Promise<Child[]>;
  /** A cheap request whose result changes with the content. It is polled between loads. */
  version?: (place: Place, signal: AbortSignal) => Promise<string>;
  /** The command that shows the same in a terminal. */
  command?: (place: Place) => Command | undefined;
}

/** A command line, as bytes: the program with its subcommand and flags, and the keys or texts that it works on. */
export interface Command {
  words: string[];
  operands?: string[];
}

export type Child = Node | string | false | null | undefined;
