// Dead letters, and how to give them back to their consumer (docs/extensions.md).
//
// Any publisher can write the headers of a dead letter, so they count only where the consumer and the
// stream that they name agree. A replay changes no configuration: that belongs to the application.
import { encode } from "../text/bytes";
import type { Int } from "../text/json";
import { type ConsumerInfo, type StreamInfo, consumerInfo, filtersOf, reads, streamInfo } from "./assets";
import { asError } from "./errors";
import { type Draft, type Stored, header, ownHeaders, writeHeaders } from "./message";
import { Reader } from "./reader";
import type { Session } from "./session";
import { isReserved, literal, matches } from "./subjects";

/** What the headers of a dead letter claim, if the message has them. */
export function originOf(message: Stored) {
  const read = (name: string) => header(message, `Nats-Dead-Letter-${name}`) ?? "";
  if (!read("Stream") || !read("Consumer")) return undefined;
  const cause =
    read("Reason") === "terminated"
      ? "Rejected by a worker"
      : `Not acknowledged after ${read("Deliveries")} deliveries`;
  return {
    stream: read("Stream"),
    consumer: read("Consumer"),
    subject: read("Subject"),
    sequence: read("Sequence"),
    why: read("Detail") ? `${cause}: ${read("Detail")}` : cause,
  };
}

export function isLetterOf(consumer: ConsumerInfo, message: Stored): boolean {
  const origin = originOf(message);
  return (
    origin?.stream === consumer.stream_name &&
    origin.consumer === consumer.name &&
    message.subject === deadLetterSubject(consumer)
  );
}

export const deadLetterSubject = (consumer: ConsumerInfo) => consumer.config.metadata?.dead_letter_subject;

/** The name of the stream that stores a subject. */
export async function streamOf(session: Session, subject: string): Promise<string> {
  const { streams } = await session.api<{ streams: string[] | null }>("STREAM.NAMES", [], { subject });
  if (!streams?.[0])
    throw new Error(`No stream of this account stores ${subject}. Create a stream with that subject.`);
  return streams[0];
}

/** A consumer with its stream. */
export interface Target {
  stream: StreamInfo;
  consumer: ConsumerInfo;
}

export async function loadTarget(session: Session, names: { stream: string; consumer: string }) {
  // In this order, the consumer is ahead of the stream only if it was set to start there.
  const consumer = await consumerInfo(session, names.stream, names.consumer);
  return { consumer, stream: await streamInfo(session, names.stream) };
}

/** The subject on which the consumer gets a dead letter again. Throws the reason if there is none. */
export function replaySubject({ stream, consumer }: Target, letter: Stored): string {
  const { name, subjects = [], subject_transform: transform, no_ack } = stream.config;
  if (!isLetterOf(consumer, letter))
    throw new Error(`${consumer.name} does not send its dead letters to ${letter.subject}.`);

  const prefix = `retry.${name}.${consumer.name}.`;
  const claimed = literal(originOf(letter)?.subject ?? "");
  const original = claimed.startsWith(prefix) ? claimed.slice(prefix.length) : claimed;
  const isStored = (subject: string) => subjects.some((it) => matches(it, subject));
  const retry = prefix + original;
  const hasRetry =
    isStored(retry) && filtersOf(consumer.config).some((it) => it.startsWith(prefix) && matches(it, retry));
  if (!reads(consumer.config, original) && !(hasRetry && claimed === retry))
    throw new Error(`${consumer.name} does not read ${original}.`);

  const subject = hasRetry ? retry : original;
  if (!isStored(subject) || isReserved(subject) || no_ack)
    throw new Error(`${name} does not acknowledge messages that are published to ${subject}.`);
  if (transform && matches(transform.src || ">", subject))
    throw new Error(`${name} would transform ${subject}, so the consumer might not get the message.`);
  const startsLater = Date.parse(consumer.config.opt_start_time ?? "") > Date.parse(consumer.ts);
  if (startsLater || consumer.delivered.stream_seq > stream.state.last_seq)
    throw new Error(`${consumer.name} is set to start with later messages.`);
  return subject;
}

/**
 * The copy of a dead letter. Its id makes the stream drop a repetition of the same replay. An interest stream
 * gets no id, because it also remembers the id of a copy that it has dropped for lack of a consumer.
 */
export function replayDraft(target: Target, letter: Stored): Draft {
  const headers = ownHeaders(letter);
  if (target.stream.config.retention !== "interest")
    headers.push(["Nats-Msg-Id", `replay-${letter.sequence}-${letter.time}`]);
  return { subject: replaySubject(target, letter), data: letter.data, headers };
}

/** A file store counts 30 bytes for a message and 4 for its header block, which has 12 bytes of framing. */
const RECORD_BYTES = 46;

/** The most bytes that a stream counts for a message. */
const storedSize = ({ subject, headers, data }: Draft) =>
  RECORD_BYTES + encode(subject + writeHeaders(headers)).length + 2 * headers.length + data.length;

/** Yields the messages that the limits of a stream would remove to store a draft. */
async function* displacedBy(session: Session, name: string, draft: Draft): AsyncGenerator<Stored> {
  const { config, state } = await session.api<StreamInfo>("STREAM.INFO", [name], {
    subjects_filter: draft.subject,
  });
  const excess = (total: number, limit: Int) => (limit > 0 ? total - Number(limit) : 0);
  const ofSubject = Number(state.subjects?.[draft.subject] ?? 0);
  if (!config.discard_new_per_subject && excess(ofSubject + 1, config.max_msgs_per_subject) > 0) {
    const oldest = await new Reader(session, name, draft.subject).next(1n);
    if (oldest) yield oldest;
  }

  let messages = excess(Number(state.messages) + 1, config.max_msgs);
  let bytes = excess(Number(state.bytes) + storedSize(draft), config.max_bytes);
  if (config.discard === "new" || (messages <= 0 && bytes <= 0)) return;
  for await (const message of new Reader(session, name).forward()) {
    yield message;
    messages -= 1;
    bytes -= message.subject.length + message.size;
    if (messages <= 0 && bytes <= 0) return;
  }
}

/** A full stream acknowledges a copy, and removes older messages for it: waiting jobs, or earlier copies. */
async function ensureRoom(session: Session, target: Target, draft: Draft) {
  const { name, retention, max_msgs, max_bytes, max_msgs_per_subject } = target.stream.config;
  if (![max_msgs, max_bytes, max_msgs_per_subject].some((limit) => limit > 0)) return;
  const { config, ack_floor } = await consumerInfo(session, name, target.consumer.name);
  for await (const { subject, sequence } of displacedBy(session, name, draft)) {
    if (retention !== "limits" || (sequence > ack_floor.stream_seq && reads(config, subject)))
      throw new Error(
        `${name} is full, and would remove the unprocessed message #${sequence} for the copy. Replay again when the workers have caught up, or raise the limit.`,
      );
  }
}

/** Publishes a dead letter of the stream `store`, and deletes it if the consumer gets the copy. */
export async function replay(session: Session, target: Target, store: string, letter: Stored) {
  const { stream_name: stream, name, created } = target.consumer;
  const draft = replayDraft(target, letter);
  await ensureRoom(session, target, draft);
  const ack = await session.store(draft);
  if (ack.stream !== stream) throw new Error(`The copy went to ${ack.stream}, so its dead letter stays.`);

  // The application may have declared its consumer anew. An interest stream acknowledges a message that no
  // consumer reads, and drops it.
  const copy = await new Reader(session, stream, draft.subject).at(BigInt(ack.seq));
  const consumer = await consumerInfo(session, stream, name);
  const isReached = copy || consumer.delivered.stream_seq >= ack.seq;
  if (consumer.created !== created || !reads(consumer.config, draft.subject) || !isReached)
    throw new Error(`${name} may not get the copy, so its dead letter stays. The consumer may have changed.`);

  await session.api("STREAM.MSG.DELETE", [store], { seq: letter.sequence, no_erase: true }).catch((error) => {
    throw new Error(
      `The message was replayed, but its dead letter is still there. ${asError(error).message}`,
    );
  });
}
