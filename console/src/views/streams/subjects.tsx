import { PAGE_SIZE, type StreamInfo } from "../../nats/assets";
import type { Session } from "../../nats/session";
import { pattern } from "../../nats/subjects";
import { count } from "../../text/format";
import type { Int } from "../../text/json";
import { Filters } from "../../ui/form";
import { Card, Empty, Link } from "../../ui/layout";
import { Loaded, ONCE, useQuery } from "../../ui/query";
import { changed, offset, parameter } from "../../ui/route";
import { Pager, Table } from "../../ui/table";

/** The API sends this many subjects at a time unless they are long, and cannot be asked for fewer. */
const BATCH = 100_000;
/** More subjects than this are listed only on request. */
const MANY = 20_000;

export function Subjects({ info }: { info: StreamInfo }) {
  const filter = parameter("subject");
  const total = info.state.num_subjects ?? 0;
  return (
    <Card>
      <Filters fields={{ subject: { label: "Subject", placeholder: "all; * and > are wildcards" } }} />
      {total > MANY && !filter ? (
        <Empty>
          The stream has {count(total)} subjects. Narrow them down, or{" "}
          <a href={changed({ subject: ">" })}>list them all</a>.
        </Empty>
      ) : (
        <Counts stream={info.config.name} filter={filter || ">"} />
      )}
    </Card>
  );
}

function Counts({ stream, filter }: { stream: string; filter: string }) {
  const within = offset() % BATCH;
  const start = offset() - within;
  async function load(session: Session) {
    let rows: [string, Int][] = [];
    for (;;) {
      const { state, total } = await session.api<StreamInfo & { total: number }>("STREAM.INFO", [stream], {
        subjects_filter: pattern(filter),
        offset: start + rows.length,
      });
      const page = Object.entries(state.subjects ?? {});
      rows = rows.concat(page);
      if (page.length === 0 || rows.length >= Math.min(BATCH, total - start)) return { total, rows };
    }
  }
  const query = useQuery(load, [stream, filter, start], ONCE);
  return (
    <Loaded query={query}>
      {({ total, rows }) => (
        <>
          <Table
            rows={rows.slice(within, within + PAGE_SIZE)}
            empty="No message has such a subject."
            columns={[
              [
                "Subject",
                ([subject]) => (
                  <Link to="stream" stream={stream} subject={subject}>
                    {subject}
                  </Link>
                ),
              ],
              ["Messages", ([, messages]) => count(messages), "number"],
            ]}
          />
          <Pager total={total} />
        </>
      )}
    </Loaded>
  );
}
