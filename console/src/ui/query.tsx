// Loading, refreshing and failing, the same way in every view.
import type { ComponentChildren } from "preact";
import { useEffect, useMemo, useState } from "preact/hooks";
import { Refusal, asError, isMissing, isPassing } from "../nats/errors";
import type { Session } from "../nats/session";
import { localTime } from "../text/format";
import { useShell } from "./context";

const REFRESH_MS = 2000;
/** Figures count as stale once their refresh has taken this long. */
const OVERDUE_MS = 6000;

/** Loads only when the inputs change, after a change, and after a reconnect. */
export const ONCE = 0;

export interface Query<T> {
  /** The latest result, which stays when a refresh fails. */
  result?: { value: T; time: string };
  error?: Error;
}

type Load<T> = (session: Session, signal: AbortSignal, previous?: T) => Promise<T>;

export function useQuery<T>(load: Load<T>, inputs: unknown[], everyMs = REFRESH_MS): Query<T> {
  const { session, revision } = useShell();
  // A new object for new inputs: no view ever shows one thing's figures under another's name.
  const query = useMemo<Query<T>>(() => ({}), inputs);
  const [, redraw] = useState({});

  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    let timer: number;
    const set = (news: Query<T>) => {
      if (signal.aborted) return;
      Object.assign(query, news);
      redraw({});
    };

    async function run() {
      // A page that nobody looks at gives the servers no work.
      if (document.hidden && everyMs && query.result)
        return document.addEventListener("visibilitychange", run, { once: true, signal });
      const began = performance.now();
      if (everyMs && query.result && !query.error)
        timer = setTimeout(set, OVERDUE_MS, { error: new Error("The server is slow to answer.") });
      try {
        const value = await load(session, signal, query.result?.value);
        set({ result: { value, time: new Date().toISOString() }, error: undefined });
      } catch (error) {
        set({ error: asError(error), result: isMissing(error) ? undefined : query.result });
      }

      clearTimeout(timer);
      if (signal.aborted || query.error instanceof Refusal) return;
      if (!everyMs && !isPassing(query.error)) return;
      // What is dear to answer is asked less often.
      timer = setTimeout(run, query.error ? REFRESH_MS : Math.max(everyMs, 2 * (performance.now() - began)));
    }

    void run();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [query, revision, session.state]);
  return query;
}

/** Draws a query's result, or that it is loading, has failed or is stale. */
export function Loaded<T>({
  query: { result, error },
  children,
}: {
  query: Query<T>;
  children: (value: T) => ComponentChildren;
}) {
  const { session, refresh } = useShell();
  if (!result && !error)
    return (
      <p class="empty loading" role="status">
        Loading…
      </p>
    );
  // The shell tells of a lost connection, once for all.
  const isTold = result && session.state !== "connected";
  return (
    <>
      {error && !isTold && (
        <div class={`notice ${result || error instanceof Refusal ? "warn" : "bad"}`} role="alert">
          <span>
            {result && <b>Stale since {localTime(result.time)}. </b>}
            {error.message}
          </span>
          <button type="button" onClick={refresh}>
            Try again
          </button>
        </div>
      )}
      {result && <div class={error ? "result stale" : "result"}>{children(result.value)}</div>}
    </>
  );
}
