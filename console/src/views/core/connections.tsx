// The clients of the account, or for the system user those of all accounts.
import { PAGE_SIZE } from "../../nats/assets";
import { token } from "../../nats/subjects";
import { nats } from "../../text/command";
import { count, many, serverName, size, sum, visible } from "../../text/format";
import type { Int } from "../../text/json";
import { Action, Change } from "../../ui/change";
import { useSession } from "../../ui/context";
import { Filters } from "../../ui/form";
import { Card, Title } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { offset, parameter } from "../../ui/route";
import { type Column, Pager, Table, pageOf } from "../../ui/table";

interface Connection {
  cid: Int;
  name?: string;
  ip: string;
  port: number;
  account?: string;
  authorized_user?: string;
  idle: string;
  subscriptions: number;
  in_msgs: Int;
  out_msgs: Int;
  pending_bytes: Int;
}

type Row = Connection & { server: { name: string; id: string } };

/** The servers' `total` ignores the user, so the console counts a user's connections: this many on each server. */
const MAX_COUNTED = 1024;

const ORDERS = {
  "": "Oldest first",
  msgs_from: "Most published",
  msgs_to: "Most received",
  pending: "Most pending bytes",
  subs: "Most subscriptions",
};
const FIGURES = new Map<string, keyof Connection>([
  ["msgs_from", "in_msgs"],
  ["msgs_to", "out_msgs"],
  ["pending", "pending_bytes"],
  ["subs", "subscriptions"],
]);

const COLUMNS: Column<Row>[] = [
  [
    "Client",
    (it) => (
      <>
        {visible(it.name || `id ${it.cid}`)}
        <small>
          {it.ip}:{it.port}
        </small>
      </>
    ),
  ],
  [
    "User",
    (it) => (
      <>
        {visible(it.authorized_user ?? "–")}
        <small>{visible(it.account ?? "")}</small>
      </>
    ),
  ],
  ["Server", (it) => serverName(it.server.name)],
  ["Subscriptions", (it) => count(it.subscriptions), "number"],
  ["Published", (it) => count(it.in_msgs), "number"],
  ["Received", (it) => count(it.out_msgs), "number"],
  ["Not read yet", (it) => size(it.pending_bytes), "number"],
  ["Idle", (it) => it.idle, "number"],
];
const DISCONNECT: Column<Row> = [
  "Action",
  (it) => (
    <Action label="Disconnect" title="Disconnect a client" style="danger">
      <Disconnect client={it} />
    </Action>
  ),
  "number",
];

export function Connections() {
  const { isSystem } = useSession();
  const user = parameter("user");
  const options = {
    auth: true,
    sort: parameter("sort"),
    user,
    acc: isSystem ? parameter("account") : "",
    offset: user ? 0 : offset(),
    limit: user ? Math.max(MAX_COUNTED, offset() + PAGE_SIZE + 1) : PAGE_SIZE,
  };
  const subject = `$SYS.REQ.${isSystem ? "SERVER" : "ACCOUNT"}.PING.CONNZ`;
  const query = useQuery(
    (session) => session.askAll<{ total: number; connections: Connection[] | null }>(subject, options),
    Object.values(options),
  );
  return (
    <>
      <Title name="Connections" />
      <Card>
        <Filters
          fields={{
            ...(isSystem && { account: { label: "Account", placeholder: "all" } }),
            user: { label: "User", placeholder: "all" },
            sort: { label: "Order", options: ORDERS },
          }}
        />
        <Loaded query={query}>
          {(replies) => {
            const lists = replies.map(({ server, data }) => {
              const all = (data.connections ?? []).map((it) => ({ ...it, server }));
              return user ? { page: pageOf(all), total: all.length } : { page: all, total: data.total };
            });
            const rows = lists.flatMap((it) => it.page);
            const isCut = user && lists.some((it) => it.total === options.limit);
            const figure = FIGURES.get(options.sort);
            if (figure) rows.sort((a, b) => Number(b[figure]) - Number(a[figure]));
            return (
              <>
                <Table
                  rows={rows}
                  keyOf={(it) => `${it.server.id} ${it.cid}`}
                  empty="No such client is connected."
                  columns={isSystem ? [...COLUMNS, DISCONNECT] : COLUMNS}
                />
                <div class="foot">
                  {isCut && "At least "}
                  {many(
                    sum(lists, (it) => it.total),
                    "connection",
                  )}
                  , as {many(replies.length, "server")} answered.
                </div>
                <Pager
                  total={Math.max(...lists.map((it) => it.total))}
                  note={isCut ? "or more, on each server" : "at most, on each server"}
                />
              </>
            );
          }}
        </Loaded>
      </Card>
    </>
  );
}

function Disconnect({ client: { cid, name, server } }: { client: Row }) {
  // A client must not get out of this by choosing a name that nobody can type.
  const label = name && /^[\w.-]{1,40}$/.test(name) ? name : String(cid);
  return (
    <Change
      verb="Disconnect"
      confirm={label}
      command={nats("server request kick", [cid, server.id])}
      run={(session) => session.ask(`$SYS.REQ.SERVER.${token(server.id)}.KICK`, { cid })}
      done={`Disconnected ${label}.`}
    >
      <p>
        {serverName(server.name)} closes connection {String(cid)}. Most clients reconnect automatically.
      </p>
    </Change>
  );
}
