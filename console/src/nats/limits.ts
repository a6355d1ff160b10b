// What the limits of a stream do when it gets one more message.
import { encode } from "../text/bytes";
import type { Int } from "../text/json";
import type { StreamInfo } from "./assets";
import type { Draft } from "./message";
import type { Session } from "./session";

/** The bytes that a stream counts for a message, including the framing of its record and of its headers. */
function storedSize(storage: string, { subject, headers, data }: Draft): number {
  const block =
    headers.length > 0 ? `NATS/1.0\r\n${headers.map((it) => `${it.join(": ")}\r\n`).join("")}\r\n` : "";
  const framing = storage === "memory" ? 16 : block ? 34 : 30;
  return framing + encode(subject + block).length + data.length;
}

/** By how much a draft would take a stream over each of its limits. A figure of 0 or less means that it fits. */
export async function excessOf(session: Session, stream: string, draft: Draft) {
  const { config, state } = await session.api<StreamInfo>("STREAM.INFO", [stream], {
    subjects_filter: draft.subject,
  });
  const excess = (total: number, limit: Int) => (limit > 0 ? total - Number(limit) : 0);
  return {
    config,
    messages: excess(Number(state.messages) + 1, config.max_msgs),
    bytes: excess(Number(state.bytes) + storedSize(config.storage, draft), config.max_bytes),
    ofSubject: excess(Number(state.subjects?.[draft.subject] ?? 0) + 1, config.max_msgs_per_subject),
  };
}
