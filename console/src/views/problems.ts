// The problems of the login's account (docs/runbook.md).
import type { Problem } from "../nats/diagnosis";
import type { Session } from "../nats/session";
import { mergeProblems } from "../text/status";
import { useQuery } from "../ui/query";
import { STATZ } from "./system/accounts";

/** Joins the lists of all servers, the worst problem first. */
export async function loadProblems(session: Session): Promise<Problem[]> {
  const replies = await session.askAll<{ problems?: Problem[] }>(STATZ, { problems: true });
  if (!replies.some(({ data }) => data.problems)) throw new Error("No server reports on problems.");
  return mergeProblems(replies.flatMap(({ data }) => data.problems ?? []));
}

/** The current problems. Absent while they load, and if the login or the servers cannot provide them. */
export function useProblems(): Problem[] | undefined {
  const { result, error } = useQuery(loadProblems, []);
  return error ? undefined : result?.value;
}
