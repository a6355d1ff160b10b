// Says in words how a consumer is doing, and what has become of a message.
import { count, localTime, many, nanos } from "../text/format";
import { type ConsumerInfo, filtersOf, reads, startOf } from "./assets";
import type { Stored } from "./message";
import type { Unacked } from "./unacked";

export type Tone = "good" | "warn" | "bad" | "plain";

export interface Verdict {
  label: string;
  tone: Tone;
  why: string;
  advice?: string;
}

/** A worker that fetches in batches has no pull waiting between them. After this long, it counts as gone. */
const IDLE_MS = 10_000;

/** The count of redelivered messages includes the exhausted messages, unless `max_deliver` is 1. */
export const showsExhausted = (info: ConsumerInfo) => info.num_redelivered > info.num_ack_pending;

/** Says how a consumer is doing. Failed messages outweigh every state in which it otherwise works. */
export function diagnose(info: ConsumerInfo, hasExhausted = showsExhausted(info)): Verdict {
  const verdict = diagnoseFlow(info);
  if (!hasExhausted) return verdict;
  const failed = "The consumer has given up messages that reached its delivery limit.";
  if (verdict.tone === "bad" || info.paused) return { ...verdict, why: `${verdict.why} ${failed}` };
  return {
    label: "Failed messages",
    tone: "bad",
    why: `${failed} ${verdict.why}`,
    advice: "The messages are listed under “Unacknowledged”.",
  };
}

function diagnoseFlow(info: ConsumerInfo): Verdict {
  const { config, dead_letters: letters } = info;
  const backlog = many(info.num_pending, "message");
  const limit = config.max_ack_pending ?? -1;
  // A worker that holds a message may be silent for all of `ack_wait`.
  const patienceMs = Math.max(IDLE_MS, info.num_ack_pending > 0 ? Number(config.ack_wait ?? 0) / 1e6 : 0);
  const isRecent = (time?: string) => Date.parse(info.ts) - Date.parse(time ?? "") < patienceMs;
  const isInTime =
    isRecent(info.ack_floor.last_active) ||
    (info.num_redelivered === 0 && isRecent(info.delivered.last_active));

  if (info.cluster?.replicas && !info.cluster.leader)
    return {
      label: "No leader",
      tone: "bad",
      why: "Too few of the consumer's servers are online to elect a leader.",
      advice: "Bring the missing servers back.",
    };
  if (info.paused)
    return {
      label: "Paused",
      tone: "warn",
      why: `The consumer is paused until ${localTime(config.pause_until ?? "")}.`,
      advice: "Resume the consumer to deliver messages again.",
    };
  if (letters?.waiting && letters.last_error)
    return {
      label: "Stalled",
      tone: "bad",
      why: `${many(letters.waiting, "dead letter")} cannot be stored: ${letters.last_error}.`,
      advice: `Make sure that a stream stores ${config.metadata?.dead_letter_subject} and has room.`,
    };
  if (info.num_pending == 0 && info.num_ack_pending === 0)
    return {
      label: "Up to date",
      tone: "good",
      why: "No message is waiting for this consumer.",
    };
  if (limit > 0 && info.num_ack_pending >= limit && info.num_pending > 0)
    return {
      ...(isInTime ? { label: "At its limit", tone: "warn" } : { label: "Stalled", tone: "bad" }),
      why: `The limit of ${many(limit, "unacknowledged message")} is reached, so the consumer delivers no new messages.`,
      advice:
        "Look at the oldest unacknowledged message: the workers may fail on it. If they are only slow, raise the limit.",
    };
  if (config.deliver_subject && !info.push_bound)
    return {
      label: "No workers",
      tone: "bad",
      why: `Nobody subscribes to ${config.deliver_subject}, where it delivers.`,
      advice: "Start the application that reads from this consumer.",
    };
  if (
    !config.deliver_subject &&
    info.num_waiting === 0 &&
    !isRecent(info.delivered.last_active) &&
    !isRecent(info.ack_floor.last_active)
  )
    return {
      label: "No workers",
      tone: "bad",
      why: "No client is asking the consumer for messages.",
      advice: "Start the application that reads from this consumer, or check whether the application hangs.",
    };
  if (info.num_redelivered > 0 && info.num_ack_pending > 0)
    return {
      label: "Retrying",
      tone: "warn",
      why: `The consumer had to deliver ${many(info.num_redelivered, "message")} more than once.`,
      advice: `The workers reject messages, or need more than ${nanos(config.ack_wait ?? 0)} for a message. Look at the oldest unacknowledged message.`,
    };
  if (info.num_held)
    return {
      label: "Keeping order",
      tone: "warn",
      why: `The consumer holds ${many(info.num_held, "message")} back until earlier messages of the same subjects are acknowledged.`,
    };
  if (info.num_pending > 0)
    return {
      label: "Behind",
      tone: "warn",
      why: `The workers are active, with ${backlog} still to come.`,
      advice: "If the backlog keeps growing, add workers.",
    };
  return {
    label: "Working",
    tone: "good",
    why: `All messages are delivered, with ${count(info.num_ack_pending)} still to be acknowledged.`,
  };
}

/** Says in words why a message is unacknowledged. */
export function describeUnacked({ state, deliveries = 0 }: Unacked): Verdict {
  switch (state) {
    case "exhausted":
      return {
        label: "Failed",
        tone: "bad",
        why: "The message reached the delivery limit, and is not delivered again.",
      };
    case "held":
      return { label: "Held", tone: "warn", why: "The message waits for an earlier message of its subject." };
    case "dead_letter":
      return {
        label: "Failed",
        tone: "bad",
        why: "The message waits until a stream has stored its dead letter.",
      };
    default:
      return {
        label: "Unacknowledged",
        tone: "warn",
        why: `The message was delivered ${many(deliveries, "time")}.`,
      };
  }
}

/** What has become of a message. `unacked` is `null` if the consumer does not list it, and absent if unknown. */
export function fate(info: ConsumerInfo, message: Stored, unacked?: Unacked | null): Verdict {
  if (unacked) return describeUnacked(unacked);
  const { config } = info;
  if (!reads(config, message.subject))
    return {
      label: "Filtered out",
      tone: "plain",
      why: `The consumer reads only ${filtersOf(config).join(", ")}`,
    };
  if (message.sequence > info.delivered.stream_seq)
    return { label: "Not delivered yet", tone: "warn", why: diagnoseFlow(info).why };

  const start = startOf(info);
  if (start && (message.sequence < start.sequence || Date.parse(message.time) < Date.parse(start.time ?? "")))
    return {
      label: "Before its start",
      tone: "warn",
      why: "The consumer was set to start with later messages. To have this message processed, publish it again.",
    };
  if (config.ack_policy === "none")
    return {
      label: "Passed",
      tone: "plain",
      why: "The consumer has moved on, and takes no acknowledgements.",
    };
  if (unacked === undefined)
    return {
      label: "Unknown",
      tone: "plain",
      why: "The consumer has passed this message, which may have failed.",
    };
  return {
    label: "Finished",
    tone: "plain",
    why: "The message was acknowledged or terminated, or skipped by the consumer's start, a reset or an earlier filter.",
  };
}
