// Key-value buckets (ADR-8) and object stores (ADR-20), which are streams with a prefix in their names.
import { useState } from "preact/hooks";
import { createStream, listStreams } from "../../nats/assets";
import type { Session } from "../../nats/session";
import { nats } from "../../text/command";
import { PLAIN, ago, count, readQuantity, size } from "../../text/format";
import { Action, Change } from "../../ui/change";
import { Filters, Input } from "../../ui/form";
import { Card, Link, Title } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { address, offset, parameter } from "../../ui/route";
import { Pager, Table } from "../../ui/table";
import { OpenByName } from "../streams/list";
import { ReplicaBadges } from "../streams/replication";

const MAX_HISTORY = 64;
const KINDS = {
  kv: {
    title: "Key-value",
    prefix: "KV_",
    view: "bucket",
    purpose: "A bucket keeps the latest values of keys.",
  },
  object: { title: "Objects", prefix: "OBJ_", view: "objects", purpose: "A bucket keeps files of any size." },
};

interface Props {
  kind: keyof typeof KINDS;
}

export const Buckets = () => <List kind="kv" />;
export const ObjectStores = () => <List kind="object" />;

function List({ kind }: Props) {
  const { title, prefix, view, purpose } = KINDS[kind];
  const search = parameter("q");
  const query = useQuery(
    (session) => listStreams(session, { prefix, search, offset: offset() }),
    [search, offset()],
  );
  const link = (bucket: string) => (
    <Link to={view} bucket={bucket}>
      {bucket}
    </Link>
  );
  return (
    <>
      <Title name={title}>
        <Action label="New bucket" style="primary">
          <Create kind={kind} />
        </Action>
      </Title>
      <Card>
        {query.error && !query.result ? (
          <OpenByName what="Bucket" href={(bucket) => address(view, { bucket })} />
        ) : (
          <Filters fields={{ q: { label: "Name contains" } }} />
        )}
        <Loaded query={query}>
          {({ rows, total }) => (
            <>
              <Table
                rows={rows}
                empty={search ? "No bucket has such a name." : `No buckets yet. ${purpose}`}
                columns={[
                  ["Bucket", ({ name }) => link(name.slice(prefix.length))],
                  [
                    "Replicas",
                    ({ info, trouble }) => (info ? <ReplicaBadges cluster={info.cluster} /> : trouble),
                    "prose",
                  ],
                  kind === "kv"
                    ? [
                        "Keys, also deleted ones",
                        ({ info }) => info && count(info.state.num_subjects ?? 0),
                        "number",
                      ]
                    : ["Storage", ({ info }) => info?.config.storage],
                  ["Size", ({ info }) => info && size(info.state.bytes), "number"],
                  ["Last change", ({ info }) => info && ago(info.state.last_ts), "number"],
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

function Create({ kind }: Props) {
  const [typed, setTyped] = useState("");
  const bucket = typed.trim();
  const [history, setHistory] = useState("5");
  const [replicas, setReplicas] = useState("1");

  function run(session: Session) {
    if (!/^[\w-]+$/.test(bucket)) throw new Error("The name may have letters, digits, _ and -.");
    const revisions = readQuantity(history, PLAIN);
    if (revisions < 1 || revisions > MAX_HISTORY)
      throw new Error(`A key keeps from 1 to ${MAX_HISTORY} revisions.`);
    const name = KINDS[kind].prefix + bucket;
    const own =
      kind === "kv"
        ? { subjects: [`$KV.${bucket}.>`], max_msgs_per_subject: revisions, deny_delete: true }
        : { subjects: [`$O.${bucket}.C.>`, `$O.${bucket}.M.>`] };
    const config = {
      name,
      ...own,
      num_replicas: readQuantity(replicas, PLAIN),
      discard: "new",
      allow_rollup_hdrs: true,
      allow_direct: true,
    };
    return createStream(session, config, bucket);
  }

  return (
    <Change
      verb="Create"
      command={nats(
        `${kind} add`,
        [bucket],
        kind === "kv" && `--history=${history}`,
        `--replicas=${replicas}`,
      )}
      run={run}
      done={(outcome) => outcome}
      next={address(KINDS[kind].view, { bucket })}
    >
      <div class="fields">
        <Input label="Name" value={typed} set={setTyped} required />
        <Input label="Replicas" value={replicas} set={setReplicas} required />
        {kind === "kv" && (
          <Input label="Revisions to keep of each key" value={history} set={setHistory} required />
        )}
      </div>
    </Change>
  );
}
