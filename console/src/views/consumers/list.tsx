import type { ComponentChildren } from "preact";
import { type ConsumerInfo, type Row, listConsumers } from "../../nats/assets";
import { type Verdict, diagnose } from "../../nats/diagnosis";
import { count, visible } from "../../text/format";
import { Action } from "../../ui/change";
import { Filters } from "../../ui/form";
import { Badge, Card, Link } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { address, offset, parameter } from "../../ui/route";
import { Pager, Table } from "../../ui/table";
import { OpenByName } from "../streams/list";
import { CreateConsumer } from "./changes";

export function Consumers({ stream }: { stream: string }) {
  const search = parameter("q");
  const query = useQuery(
    (session) => listConsumers(session, stream, { search, offset: offset() }),
    [stream, search, offset()],
  );
  return (
    <Card>
      <Filters fields={{ q: { label: "Name contains" } }}>
        <div class="actions">
          <Action label="New consumer" style="primary">
            <CreateConsumer stream={stream} />
          </Action>
        </div>
      </Filters>
      <Loaded query={query}>
        {({ rows, total }) => (
          <>
            <ConsumerTable
              stream={stream}
              rows={rows}
              empty={
                search
                  ? "No consumer has such a name."
                  : "No consumers yet. A consumer hands messages to workers, and remembers which are done."
              }
            />
            <Pager total={total} />
          </>
        )}
      </Loaded>
      {query.error && !query.result && (
        <OpenByName what="Consumer" href={(consumer) => address("consumer", { stream, consumer })} />
      )}
    </Card>
  );
}

export const State = ({ label, tone, why }: Verdict) => (
  <>
    <Badge label={label} tone={tone} /> <span class="quiet">{visible(why)}</span>
  </>
);

/** The consumers of `stream`, or else of several streams. */
export function ConsumerTable({
  stream,
  rows,
  empty,
}: {
  stream?: string;
  rows: Row<ConsumerInfo>[];
  empty: ComponentChildren;
}) {
  const letters = ({ name, info }: Row<ConsumerInfo>) =>
    info?.dead_letters && (
      <Link to="consumer" stream={info.stream_name} consumer={name} tab="dead-letters">
        {info.dead_letters.stored ? `${count(info.dead_letters.stored)} lately` : "look"}
      </Link>
    );
  return (
    <Table
      rows={rows}
      empty={empty}
      keyOf={(row) => `${row.info?.stream_name}.${row.name}`}
      columns={[
        [
          "Consumer",
          ({ name, info }) => (
            <>
              {!stream && info && (
                <span class="step">
                  <Link to="stream" stream={info.stream_name}>
                    {info.stream_name}
                  </Link>
                </span>
              )}{" "}
              <Link to="consumer" stream={stream ?? info?.stream_name} consumer={name}>
                {name}
              </Link>
            </>
          ),
        ],
        ["State", ({ info, trouble }) => (info ? <State {...diagnose(info)} /> : trouble), "prose"],
        ["Waiting", ({ info }) => info && count(info.num_pending), "number"],
        ["Unacknowledged", ({ info }) => info && count(info.num_ack_pending), "number"],
        ["Dead letters", (row) => letters(row) ?? "–", "number"],
      ]}
    />
  );
}
