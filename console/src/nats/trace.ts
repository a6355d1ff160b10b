// Message traces (ADR-41): each server on a message's way reports what it would do with it.
import type { Int } from "../text/json";
import type { Draft } from "./message";
import { type Session, readReply } from "./session";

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
  nointerest?: boolean;
  sub?: string;
  queue?: string;
  hop?: string;
  error?: string;
}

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
  return new Map(reports.map((report) => [report.request.header?.["Nats-Trace-Hop"]?.[0] ?? "", report]));
}
