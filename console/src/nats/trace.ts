// Message traces (ADR-41): each server on a message's way reports what it would do with it.
import type { Int } from "../text/json";
import { excessOf } from "./limits";
import type { Draft } from "./message";
import { type Session, readReply } from "./session";
import { matches } from "./subjects";

export interface TraceEvent {
  /** Ingress, subject mapping, stream export, service import, JetStream, egress. */
  type: "in" | "sm" | "se" | "si" | "js" | "eg";
  kind?: number;
  cid?: Int;
  name?: string;
  acc?: string;
  subj?: string;
  to?: string;
  stream?: string;
  /** The subject under which the stream stores the message. */
  subject?: string;
  nointerest?: boolean;
  sub?: string;
  queue?: string;
  hop?: string;
  error?: string;
  /** Added by the console: a trace that stores nothing does not apply the limits of a stream. */
  room?: Room;
}

export type Room = "fits" | "refuses" | "removes oldest" | "replaces" | "unknown";

export interface Report {
  server: { name: string; cluster?: string };
  request: { header?: Record<string, string[]> };
  events: TraceEvent[];
}

/** Returns the reports by their hops. That of the first server is "". */
export async function trace(session: Session, draft: Draft): Promise<Map<string, Report>> {
  const replies = await session.requests.send(
    { ...draft, headers: [["Nats-Trace-Only", "true"], ...draft.headers] },
    { many: true, quietMs: 1500, replyHeader: "Nats-Trace-Dest" },
  );
  const reports = replies.map((reply) => readReply<Report>(reply));
  const hops = new Map(
    reports.map((report) => [report.request.header?.["Nats-Trace-Hop"]?.[0] ?? "", report]),
  );

  const mapped = hops.get("")?.events.find((it) => it.type === "sm")?.to ?? draft.subject;
  for (const event of reports.flatMap((report) => report.events))
    if (event.type === "js" && !event.error && !event.nointerest)
      event.room = await roomIn(session, event, { ...draft, subject: mapped }).catch((): Room => "unknown");
  return hops;
}

async function roomIn(session: Session, event: TraceEvent, draft: Draft): Promise<Room> {
  const stored = { ...draft, subject: event.subject ?? draft.subject };
  const { config, messages, bytes, ofSubject } = await excessOf(session, event.stream ?? "", stored);
  // The event may be about a stream of the same name in another account.
  if (!config.subjects?.some((it) => matches(it, draft.subject))) return "unknown";
  if (ofSubject > 0) return config.discard_new_per_subject ? "refuses" : "replaces";
  if (messages <= 0 && bytes <= 0) return "fits";
  return config.discard === "new" ? "refuses" : "removes oldest";
}
