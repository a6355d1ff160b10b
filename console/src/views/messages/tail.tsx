// Follows a stream by asking for its newest messages, so that its pace does not depend on the publishers'.
import { useRef, useState } from "preact/hooks";
import type { Stored } from "../../nats/message";
import { Reader } from "../../nats/reader";
import { scan } from "../../nats/scan";
import type { Session } from "../../nats/session";
import { count } from "../../text/format";
import { Filters } from "../../ui/form";
import { Card, Link, Notice } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { parameter } from "../../ui/route";
import { type Column, Table } from "../../ui/table";
import { SUBJECT_FILTER, messageColumns } from "./list";

const MAX_PER_ROUND = 50;
const MAX_KEPT = 100;

interface Seen {
  rows: Stored[];
  /** How many sequences were passed over, and the first of the latest such range. */
  skipped: bigint;
  gap?: bigint;
}

export function Tail({ stream, isQueue }: { stream: string; isQueue?: boolean }) {
  return (
    <>
      {isQueue && (
        <Notice tone="plain">
          This stream removes a message once it is acknowledged, which may be before it shows here. To see
          those too,{" "}
          <Link to="messaging" tab="subscribe">
            subscribe
          </Link>{" "}
          to the subject.
        </Notice>
      )}
      <Follow
        stream={stream}
        filter={parameter("subject") || ">"}
        label="Subject"
        columns={messageColumns(stream)}
      />
    </>
  );
}

/** Whether the stream was created anew: a message that is younger than `newest` has no higher sequence. */
async function hasRestarted(reader: Reader, newest: Stored) {
  const younger = await reader.since(new Date(Date.parse(newest.time) + 1).toISOString());
  return younger !== undefined && younger.sequence <= newest.sequence;
}

export function Follow({
  stream,
  filter,
  label,
  columns,
}: {
  stream: string;
  filter: string;
  label: string;
  columns: Column<Stored>[];
}) {
  const [isPaused, setPaused] = useState(false);
  const paused = useRef(false);
  paused.current = isPaused;

  async function load(session: Session, signal: AbortSignal, seen?: Seen): Promise<Seen> {
    if (seen && paused.current) return seen;
    if (seen?.rows[0] && (await hasRestarted(new Reader(session, stream, filter), seen.rows[0])))
      seen = { rows: [], skipped: 0n };

    const floor = (seen?.rows[0]?.sequence ?? 0n) + 1n;
    const walk = new Reader(session, stream, filter).backward(undefined, floor);
    const { found, next } = await scan(walk, seen ? MAX_PER_ROUND : 10, signal);
    if (!seen) return { rows: found, skipped: 0n };
    const rows = [...found, ...seen.rows].slice(0, MAX_KEPT);
    if (next === undefined) return { ...seen, rows };
    const gap = (await new Reader(session, stream, filter).next(floor))?.sequence ?? floor;
    return { rows, gap, skipped: seen.skipped + (gap > next ? 1n : next - gap + 1n) };
  }

  const query = useQuery(load, [stream, filter], 1000);
  return (
    <Card>
      <Filters verb="Follow" fields={{ subject: { ...SUBJECT_FILTER, label } }}>
        <button type="button" onClick={() => setPaused(!isPaused)}>
          {isPaused ? "Go on" : "Pause"}
        </button>
      </Filters>
      <Loaded query={query}>
        {({ rows, skipped, gap }) => (
          <>
            {skipped > 0n && (
              <Notice tone="warn">
                Skipped {filter !== ">" && "up to "}
                {count(skipped)} messages to keep up.{" "}
                <Link to="stream" stream={stream} subject={filter} from={gap}>
                  Browse the latest gap
                </Link>
              </Notice>
            )}
            <Table
              rows={rows}
              keyOf={(it) => String(it.sequence)}
              columns={columns}
              empty="Waiting for messages…"
            />
            <div class="foot">
              {isPaused ? "Paused" : "Live"}, newest first. The latest {MAX_KEPT} are kept.
            </div>
          </>
        )}
      </Loaded>
    </Card>
  );
}
