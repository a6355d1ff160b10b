// Pages through a stream. Messages, dead letters, keys, revisions and objects are all listed this way,
// so a page costs the same however many there are.
import { useRef, useState } from "preact/hooks";
import type { Stored } from "../../nats/message";
import { Reader } from "../../nats/reader";
import { type Test, scan } from "../../nats/scan";
import { type Fields, type Match, messageFields, searchFor } from "../../nats/search";
import type { Session } from "../../nats/session";
import { PLAIN, count, readQuantity, visible } from "../../text/format";
import { useShell } from "../../ui/context";
import { Loaded, ONCE, useQuery } from "../../ui/query";
import { changed, route } from "../../ui/route";
import { type Column, Table } from "../../ui/table";

const ROWS = 25;

interface Props {
  stream: string;
  filter: string;
  test?: Test;
  /** What a search looks at. */
  fields?: Fields;
  columns: Column<Stored>[];
  empty: string;
  /** The page is read again when this changes. */
  version?: bigint;
}

/** The address has the search `q`, the start `from` or `since`, and the `cursor` of a later page. */
export function Pages({
  stream,
  filter,
  test = () => true,
  fields = messageFields,
  columns,
  empty,
  version,
}: Props) {
  const { refresh } = useShell();
  const { q = "", from, since, cursor } = route().parameters;
  const isForward = Boolean(from || since);

  async function* walk(session: Session) {
    const reader = new Reader(session, stream, filter);
    const start = cursor || from;
    const sequence = start ? readQuantity(start, PLAIN) : undefined;
    if (!isForward) return yield* reader.backward(sequence);
    if (!since) return yield* reader.forward(sequence);
    if (Number.isNaN(Date.parse(since))) throw new Error(`“${since}” is not a time.`);
    const first = await reader.since(new Date(since).toISOString());
    if (first) yield* reader.forward(sequence && sequence > first.sequence ? sequence : first.sequence);
  }

  const [progress, setProgress] = useState<number>();
  const isStopped = useRef(false);
  async function load(session: Session, signal: AbortSignal) {
    isStopped.current = false;
    setProgress(undefined);
    const watcher = { progress: setProgress, isStopped: () => isStopped.current };
    const search = searchFor(q, fields);
    const matches = new Map<bigint, Match>();
    async function isWanted(message: Stored) {
      if (!q) return test(message);
      const match = search(message);
      if (!match || !(await test(message))) return false;
      matches.set(message.sequence, match);
      return true;
    }
    try {
      return { ...(await scan(walk(session), ROWS, signal, isWanted, watcher)), matches };
    } finally {
      if (!signal.aborted) setProgress(undefined);
    }
  }

  const query = useQuery(load, [stream, filter, q, from, since, cursor, version], ONCE);
  if (progress !== undefined && (q || !query.result))
    return (
      <div class="foot loading">
        <span role="status">Searching… {count(progress)} messages so far.</span>
        <button type="button" onClick={() => (isStopped.current = true)}>
          Stop
        </button>
      </div>
    );
  return (
    <Loaded query={query}>
      {({ found, examined, next, matches }) => {
        const isCut = next !== undefined && found.length < ROWS;
        const nothing = q || isForward || cursor ? "Nothing matches." : empty;
        const match: Column<Stored> = ["Match", (it) => <Excerpt {...matches.get(it.sequence)!} />, "prose"];
        return (
          <>
            <Table
              rows={found}
              columns={q ? columns.toSpliced(1, 0, match) : columns}
              empty={isCut ? "Nothing so far." : nothing}
            />
            <div class="foot">
              <span>
                {isForward ? "Oldest first." : "Newest first."}{" "}
                {(q || isCut) &&
                  `Searched ${count(examined)}, ${next ? `and stopped at sequence ${next}` : "to the end"}.`}
              </span>
              <button type="button" class="link" onClick={refresh}>
                Refresh
              </button>
              {cursor && <a href={changed({ cursor: undefined })}>First page</a>}
              {next !== undefined && (
                <a href={changed({ cursor: next })}>
                  {isCut ? "Search further" : isForward ? "Newer" : "Older"}
                </a>
              )}
            </div>
          </>
        );
      }}
    </Loaded>
  );
}

const Excerpt = ({ field, before, text, after }: Match) => (
  <>
    <span class="quiet">{field}:</span> {visible(before)}
    <mark>{visible(text)}</mark>
    {visible(after)}
  </>
);
