// The documents that the page fetches. Lists of counters and rates follow `counter_names`.

export type Rates = Record<string, number>;

export type Device = {
  id: number;
  state: string;
  name: string | null;
  capacity: number;
  used: number | null;
  celsius: number | null;
  warnings: string[];
};

/** Rates are computed from two of these with the same incarnation. */
export type Counters = { incarnation: number; seconds: number; cpu_us: number | null; values: number[] };

export type Server = {
  id: number;
  address: string;
  /** Null for a witness. */
  slice: string | null;
  domain: string | null;
  /** The node was stopped with its domain, and its rebuild is suspended. */
  maintenance: boolean;
  state: string;
  role: string;
  version: string | null;
  /** When and why the node went down or became impaired. */
  since_ms: number | null;
  cause: string;
  memory: number | null;
  devices: Device[];
  counters: Counters | null;
};

/** `node` is set if the note says that this node does not serve. */
export type Note = { level: string; text: string; node: number | null };
export type ClusterEvent = { time_ms: number; kind: string; node: number; text: string; cause: string };
export type Job = { job: string | null; user: string | null; rates: number[] };

export type Status = {
  /** What the cluster survives. Null if it has no failure domains. */
  domains: string | null;
  /** Null if no node encrypts. */
  encryption: string | null;
  cluster: string;
  served_by: number;
  time_ms: number;
  state: string;
  notes: Note[];
  geometry: string;
  partitions: { all: number; healthy: number };
  unpublished_names: number;
  bytes: { dirty: number; pending: number; clean: number; pinned: number; in_use: number };
  /** How long automatically purged data had been unused. Null without a recent purge. */
  purged_age_seconds: number | null;
  /** In percent. Negative means never. */
  thresholds: { sync: number; purge: number };
  rebuild: { text: string; pending: number; done: number; degraded_groups: number; after_seconds: number };
  /** The age of the oldest unsynced data. */
  unsynced_seconds: number | null;
  rebalance: { state: string; text: string; pending: number; moved: number } | null;
  counter_names: string[];
  nodes: Server[];
  /** Null if no voter replied. */
  events: ClusterEvent[] | null;
  jobs: Job[];
  shows_names: boolean;
};

export type History = { age_ms: number; rates: number[] }[];

export type Quota = { group: string | null; used: number; dirty: number; limit: number };
export type Quotas = { count: number; over: number; is_complete: boolean; fullest: Quota[] };
