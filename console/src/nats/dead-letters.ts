// Dead letters, and the way to give one back to its consumer alone (docs/extensions.md).
import {
  type ConsumerInfo,
  consumerInfo,
  filtersOf,
  infosOf,
  listConsumers,
  reads,
  streamInfo,
  withFilters,
} from "./assets";
import { type Draft, type Stored, header, ownHeaders } from "./message";
import type { Session } from "./session";
import { literal, matches } from "./subjects";

/** What the headers of a dead letter say, if the message is one. */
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
  return origin?.stream === consumer.stream_name && origin.consumer === consumer.name;
}

export const deadLetterSubject = (consumer: ConsumerInfo) => consumer.config.metadata?.dead_letter_subject;

/** The name of the stream that stores a subject. */
export async function streamOf(session: Session, subject: string): Promise<string> {
  const { streams } = await session.api<{ streams: string[] | null }>("STREAM.NAMES", [], { subject });
  if (!streams?.[0])
    throw new Error(`No stream of this account stores ${subject}. Create one with that subject.`);
  return streams[0];
}

/** Works out what giving a dead letter back takes. It changes nothing. */
export async function planReplay(session: Session, letter: Stored) {
  const origin = originOf(letter);
  if (!origin) throw new Error("This message is not a dead letter.");
  const [stream, consumer, all] = await Promise.all([
    streamInfo(session, origin.stream),
    consumerInfo(session, origin.stream, origin.consumer),
    listConsumers(session, origin.stream, { limit: 256 }).catch(() => ({ total: 0, rows: [] })),
  ]);
  if (stream.config.mirror)
    throw new Error(`${origin.stream} is a mirror, which takes no messages of its own.`);

  const prefix = `retry.${origin.stream}.${origin.consumer}.`;
  const subject = literal(origin.subject.startsWith(prefix) ? origin.subject : prefix + origin.subject);
  const transform = stream.config.subject_transform;
  if (transform && matches(transform.src || ">", subject))
    throw new Error(
      `${origin.stream} would transform ${subject}, so the consumer might not get it. Open the dead letter, and publish it again.`,
    );

  const id = header(letter, "Nats-Msg-Id") ?? `${letter.sequence}-${letter.time}`;
  const draft: Draft = {
    subject,
    data: letter.data,
    headers: [...ownHeaders(letter), ["Nats-Msg-Id", `retry-${id}`]],
  };

  const subjects = stream.config.subjects ?? [];
  const others = infosOf(all).filter((it) => it.name !== consumer.name);
  return {
    origin,
    draft,
    stream,
    consumer,
    /** The configurations that must be saved first, if the subject is new to them. */
    newStream: subjects.some((it) => matches(it, subject))
      ? undefined
      : { ...stream.config, subjects: [...subjects, `retry.${origin.stream}.>`] },
    newConsumer: reads(consumer.config, subject)
      ? undefined
      : withFilters(consumer.config, [...filtersOf(consumer.config), `${prefix}>`]),
    /** Other consumers that would get the message too, and how many could not be checked for that. */
    bystanders: others.filter((it) => reads(it.config, subject)).map((it) => it.name),
    unchecked: stream.state.consumer_count - 1 - others.length,
  };
}
