// Dead letters, and how to give them back to their consumer (docs/extensions.md).
//
// Any publisher can write the headers of a dead letter, so they count only where the consumer and the
// stream that they name agree. A replay changes no configuration: that belongs to the application.
import { type ConsumerInfo, type StreamInfo, consumerInfo, filtersOf, reads, streamInfo } from "./assets";
import { asError } from "./errors";
import { type Draft, type Stored, header, ownHeaders } from "./message";
import { Reader } from "./reader";
import type { Session } from "./session";
import { isReserved, literal, matches } from "./subjects";

/** What the headers of a dead letter claim, if the message has them. */
export function originOf(message: Stored) {
  const read = (name: string) => header(message, `Nats-Dead-Letter-${name}`) ?? "";
  if (!read("Stream") || !read("Consumer")) return undefined;
  const cause =
    read("Reason") === "terminated"
      ? "A worker rejected it"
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
    throw new Error(`No stream of this account stores ${subject}. Create one with that subject.`);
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

/** Publishes a dead letter of the stream `store`, and deletes it if the consumer gets the copy. */
export async function replay(session: Session, target: Target, store: string, letter: Stored) {
  const { stream_name: stream, name, created } = target.consumer;
  const draft = replayDraft(target, letter);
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
