// The messages that a consumer has taken, and that no worker has acknowledged (docs/extensions.md).
import type { Int } from "../text/json";
import type { ConsumerInfo } from "./assets";
import type { Session } from "./session";

export interface Unacked {
  seq: Int;
  state: "pending" | "held" | "dead_letter" | "exhausted";
  deliveries?: Int;
  ack_subject: string;
}

/** Up to `limit` of them, from the stream sequence `seq` on. */
export const listUnacked = (session: Session, info: ConsumerInfo, seq: bigint, limit: number) =>
  session.api<{ messages: Unacked[]; next_seq?: Int }>("CONSUMER.UNACKED", [info.stream_name, info.name], {
    seq,
    limit,
  });
