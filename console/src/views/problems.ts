// The problems of the login's account (docs/runbook.md).
import type { Session } from "../nats/session";
import { mergeProblems } from "../text/status";
import { STATZ } from "./system/accounts";

export interface Problem {
  title: string;
  severity: "warning" | "critical";
  stream?: string;
  consumer?: string;
}

/** Joins the lists of all servers, the worst problem first. */
export async function loadProblems(session: Session): Promise<Problem[]> {
  const replies = await session.askAll<{ problems?: Problem[] }>(STATZ, { problems: true });
  if (!replies.some(({ data }) => data.problems)) throw new Error("No server reports on problems.");
  return mergeProblems(replies.flatMap(({ data }) => data.problems ?? []));
}
