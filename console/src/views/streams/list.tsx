import { useState } from "preact/hooks";
import { type Row, type StreamInfo, listStreams } from "../../nats/assets";
import { ago, count, size } from "../../text/format";
import { Action } from "../../ui/change";
import { Filters, Form, Input } from "../../ui/form";
import { Card, Link, Title } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { address, go, offset, parameter } from "../../ui/route";
import { Pager, Table } from "../../ui/table";
import { CreateStream } from "./changes";
import { ReplicaBadges } from "./replication";

export function Streams() {
  const search = parameter("q");
  const query = useQuery((session) => listStreams(session, { search, offset: offset() }), [search, offset()]);
  return (
    <>
      <Title name="Streams">
        <Action label="New stream" style="primary">
          <CreateStream />
        </Action>
      </Title>
      <Card>
        {query.error && !query.result ? (
          <OpenByName what="Stream" href={(stream) => address("stream", { stream })} />
        ) : (
          <Filters fields={{ q: { label: "Name contains" } }} />
        )}
        <Loaded query={query}>
          {({ rows, total }) => (
            <>
              <Table
                rows={rows}
                empty={
                  search
                    ? "No stream has such a name."
                    : "No streams yet. A stream keeps the messages of some subjects, for readers who come later."
                }
                columns={[
                  [
                    "Stream",
                    ({ name }) => (
                      <Link to="stream" stream={name}>
                        {name}
                      </Link>
                    ),
                  ],
                  ["Takes", intake],
                  ["Replicas", ({ info }) => info && <ReplicaBadges cluster={info.cluster} />],
                  ["Messages", ({ info }) => info && count(info.state.messages), "number"],
                  ["Size", ({ info }) => info && size(info.state.bytes), "number"],
                  ["Consumers", ({ info }) => info && count(info.state.consumer_count), "number"],
                  ["Last message", ({ info }) => info && ago(info.state.last_ts), "number"],
                ]}
              />
              <Pager total={total} />
            </>
          )}
        </Loaded>
      </Card>
    </>
  );
}

function intake({ info, trouble }: Row<StreamInfo>) {
  if (!info) return <span class="unknown">{trouble}</span>;
  const { mirror, sources = [], subjects = [] } = info.config;
  return mirror
    ? `mirror of ${mirror.name}`
    : [...subjects, ...sources.map((it) => `from ${it.name}`)].join(", ");
}

/** The way in for a login that may use a thing, but not list it. */
export function OpenByName({ what, href }: { what: string; href(name: string): string }) {
  const [name, setName] = useState("");
  return (
    <Form style="filters" submit={() => go(href(name))}>
      <Input label={`${what} to open`} value={name} set={setName} required />
      <button>Open</button>
    </Form>
  );
}
