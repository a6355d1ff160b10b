// Dead letters, and where a consumer keeps them (docs/extensions.md).
import { decode } from "../text/bytes";
import type { ConsumerInfo } from "./assets";
import { type Stored, header, ownHeaders, writeHeaders } from "./message";
import type { Fields } from "./search";
import type { Session } from "./session";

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

/** A search leaves out the server's bookkeeping, whose sequences and timestamps match almost any number. */
export const letterFields: Fields = (letter) => ({
  Payload: decode(letter.data),
  Why: originOf(letter)?.why,
  Subject: originOf(letter)?.subject,
  Headers: writeHeaders(ownHeaders(letter)),
  "Message id": header(letter, "Nats-Dead-Letter-Msg-Id"),
});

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
