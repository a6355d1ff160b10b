// Streams and consumers as the JetStream API describes them. Configurations have more fields than are
// named here, and keep them.
import type { Int } from "../text/json";
import { Refusal, asError, isMissing } from "./errors";
import type { Session } from "./session";
import { matches, pattern, token } from "./subjects";

export interface Config {
  [field: string]: unknown;
  name: string;
  description?: string;
  metadata?: Record<string, string>;
}

export interface StreamConfig extends Config {
  subjects?: string[];
  retention: string;
  storage: string;
  num_replicas: number;
  max_msgs: Int;
  max_bytes: Int;
  max_msgs_per_subject: Int;
  subject_transform?: { src?: string };
  mirror?: { name: string };
  sources?: { name: string }[];
}

export interface Cluster {
  name?: string;
  leader?: string;
  replicas?: { name: string; current: boolean; offline?: boolean; active: Int; lag?: Int }[];
}

export interface Source {
  name: string;
  lag: Int;
  active: Int;
  filter_subject?: string;
  external?: object;
  error?: { description: string };
}

export interface StreamInfo {
  config: StreamConfig;
  ts: string;
  state: {
    messages: Int;
    bytes: Int;
    first_seq: Int;
    last_seq: Int;
    last_ts: string;
    consumer_count: number;
    num_subjects?: number;
    subjects?: Record<string, Int>;
  };
  cluster?: Cluster;
  mirror?: Source;
  mirror_stopped?: boolean;
  sources?: Source[];
  disk_bytes?: Int;
  /** What the answering replica has in remote storage. Absent unless the stream has `remote_after`. */
  remote?: { blocks: Int; bytes: Int; last_seq: Int; error?: string };
  /** Absent if the stream and its server have the defaults. */
  guarantees?: { sync_interval: string; read_consistency: string; reason?: string };
}

export interface ConsumerConfig extends Config {
  filter_subject?: string;
  filter_subjects?: string[];
  deliver_subject?: string;
  deliver_policy?: string;
  opt_start_seq?: Int;
  opt_start_time?: string;
  ack_wait?: Int;
  max_deliver?: Int;
  max_ack_pending?: Int;
  pause_until?: string;
}

export interface ConsumerInfo {
  stream_name: string;
  name: string;
  config: ConsumerConfig;
  created: string;
  ts: string;
  delivered: { stream_seq: Int; consumer_seq: Int; last_active?: string };
  ack_floor: { stream_seq: Int; consumer_seq: Int; last_active?: string };
  num_pending: Int;
  num_ack_pending: number;
  num_redelivered: number;
  num_waiting: number;
  num_held?: number;
  num_deferred?: Int;
  read_ahead_seq?: Int;
  num_workers?: number;
  blocked_keys?: { subject: string; seq: Int; deliveries: Int; waiting: Int; seconds: Int }[];
  lag_seconds?: Int;
  num_missed?: Int;
  last_missed?: string;
  push_bound?: boolean;
  paused?: boolean;
  cluster?: Cluster;
  dead_letters?: { stored: number; waiting: number; last_error?: string };
}

export const streamInfo = (session: Session, stream: string) =>
  session.api<StreamInfo>("STREAM.INFO", [stream]);
export const consumerInfo = (session: Session, stream: string, name: string) =>
  session.api<ConsumerInfo>("CONSUMER.INFO", [stream, name]);

/** The last sequence that a consumer may have delivered. */
export const readThrough = (info: ConsumerInfo) => info.read_ahead_seq ?? info.delivered.stream_seq;

export const filtersOf = (config: ConsumerConfig) => config.filter_subjects ?? [config.filter_subject || ">"];
export const reads = (config: ConsumerConfig, subject: string) =>
  filtersOf(config).some((filter) => matches(filter, subject));

/**
 * Where a consumer has started, unless that was with the last messages of the time. Its ack floor does not
 * tell: that of a replicated consumer is 0 until its first message is acknowledged.
 */
export function startOf({ config, created }: ConsumerInfo): { sequence: bigint; time?: string } | undefined {
  if (config.deliver_policy?.startsWith("last")) return undefined;
  const time = config.deliver_policy === "new" ? created : config.opt_start_time;
  return { sequence: BigInt(config.opt_start_seq ?? 1), time };
}

export function withFilters<C extends Config>(config: C, filters: string[]): C {
  return {
    ...config,
    filter_subject: filters.length === 1 ? filters[0] : undefined,
    filter_subjects: filters.length > 1 ? filters : undefined,
  };
}

export function saveConsumer(
  session: Session,
  stream: string,
  config: ConsumerConfig,
  action: "create" | "update",
) {
  // As in the client libraries, a single filter is part of the subject, where permissions can see it.
  const filter = config.filter_subject ? `.${pattern(config.filter_subject)}` : "";
  return session.ask<ConsumerInfo>(
    `$JS.API.CONSUMER.CREATE.${token(stream)}.${token(config.name)}${filter}`,
    {
      stream_name: stream,
      config,
      action,
    },
  );
}

/** Returns a sentence on the metadata that a policy has added to a request (docs/policies.md), or "". */
export function describePolicy(sent: Config, stored: Config): string {
  const added = Object.entries(stored.metadata ?? {})
    .filter(([key]) => !key.startsWith("_nats.") && sent.metadata?.[key] === undefined)
    .map(([key, value]) => `${key} to “${value}”`);
  return added.length > 0 ? `A policy of the server has set ${added.join(", and ")}.` : "";
}

/**
 * Creates a stream or consumer, and says what has happened. The API reports success also if one with the same
 * configuration exists, so this calls `find` first.
 */
export async function createNew(
  name: string,
  sent: Config,
  find: () => Promise<unknown>,
  create: () => Promise<{ config: Config }>,
): Promise<string> {
  const exists = await find().then(
    () => true,
    (error) => {
      if (isMissing(error)) return false;
      if (error instanceof Refusal) return undefined;
      throw error;
    },
  );
  if (exists) throw new Error(`${name} exists already, so nothing was created.`);
  const { config } = await create();
  return exists === false
    ? `Created ${name}. ${describePolicy(sent, config)}`.trim()
    : `${name} exists now. This login may not check whether it existed before.`;
}

export const createStream = (session: Session, config: Config, name = config.name) =>
  createNew(
    name,
    config,
    () => streamInfo(session, config.name),
    () => session.api("STREAM.CREATE", [config.name], config),
  );

export const PAGE_SIZE = 50;

/** A stream or consumer in a list: its info, or why there is none. */
export interface Row<Info> {
  name: string;
  info?: Info;
  trouble?: string;
}
export interface Listing<Info> {
  total: number;
  rows: Row<Info>[];
}
export interface Selection {
  offset?: number;
  limit?: number;
  search?: string;
  prefix?: string;
}

interface Listed<T> {
  total: number;
  streams?: T[] | null;
  consumers?: T[] | null;
  missing?: string[];
  offline?: Record<string, string>;
}

export const listStreams = (session: Session, selection: Selection) =>
  list<StreamInfo>(session, "STREAM", [], selection);
export const listConsumers = (session: Session, stream: string, selection: Selection) =>
  list<ConsumerInfo>(session, "CONSUMER", [stream], selection);

async function list<Info extends { name?: string; config: Config }>(
  session: Session,
  kind: string,
  scope: string[],
  { offset = 0, limit = PAGE_SIZE, search = "", prefix = "" }: Selection,
): Promise<Listing<Info>> {
  if (!search && !prefix) {
    try {
      const page = await session.api<Listed<Info>>(`${kind}.LIST`, scope, { offset });
      // A name may be both among the infos and among the missing names.
      const rows = new Map<string, Row<Info>>();
      for (const name of page.missing ?? [])
        rows.set(name, { name, trouble: page.offline?.[name] ?? "Its servers do not answer." });
      for (const info of page.streams ?? page.consumers ?? []) {
        const name = info.name ?? info.config.name;
        rows.set(name, { ...rows.get(name), name, info });
      }
      const sorted = [...rows.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
      return { total: page.total, rows: sorted.slice(0, limit) };
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
    }
  }

  // The API cannot search, but names are cheap: it sends 1,024 at a time.
  const found: string[] = [];
  for (let read = 0; ;) {
    const page = await session.api<Listed<string>>(`${kind}.NAMES`, scope, { offset: read });
    const names = page.streams ?? page.consumers ?? [];
    found.push(
      ...names.filter((name) => name.startsWith(prefix) && name.toLowerCase().includes(search.toLowerCase())),
    );
    read += names.length;
    if (names.length === 0 || read >= page.total) break;
  }
  const rows = found.slice(offset, offset + limit).map((name) =>
    session.api<Info>(`${kind}.INFO`, [...scope, name]).then(
      (info) => ({ name, info }),
      (error) => ({ name, trouble: asError(error).message }),
    ),
  );
  return { total: found.length, rows: await Promise.all(rows) };
}

export const infosOf = <Info>(listing: Listing<Info>) =>
  listing.rows.flatMap((row) => (row.info ? [row.info] : []));
