import { count, sum } from "../../text/format";
import type { Int } from "../../text/json";
import { Filters } from "../../ui/form";
import { Card, Link, Title } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { parameter } from "../../ui/route";
import { type Column, Pager, Table, pageOf } from "../../ui/table";

export const STATZ = "$SYS.REQ.ACCOUNT.PING.STATZ";

interface Counter {
  msgs: Int;
  routes?: Counter;
  gateways?: Counter;
}
interface Account {
  acc: string;
  name?: string;
  conns: number;
  leafnodes: number;
  slow_consumers: number;
  sent: Counter;
  received: Counter;
}
export interface Statz {
  account_statz?: Account[];
}

/** Leaves out what servers pass to each other, which would count a message again at each hop. */
export const ofClients = ({ msgs, routes, gateways }: Counter) =>
  Number(msgs) - Number(routes?.msgs ?? 0) - Number(gateways?.msgs ?? 0);

const total = (title: string, read: (account: Account) => Int): Column<{ parts: Account[] }> => [
  title,
  ({ parts }) => count(sum(parts, read)),
  "number",
];

export function Accounts() {
  const query = useQuery((session) => session.askAll<Statz>(STATZ, { include_unused: true }), [], 5000);
  return (
    <>
      <Title name="Accounts" />
      <Card>
        <Filters fields={{ q: { label: "Name contains" } }} />
        <Loaded query={query}>
          {(replies) => {
            const rows = [
              ...Map.groupBy(
                replies.flatMap(({ data }) => data.account_statz ?? []),
                (it) => it.acc,
              ),
            ]
              .map(([id, parts]) => ({ id, name: parts[0]?.name || id, parts }))
              .filter(({ id, name }) => `${id} ${name}`.toLowerCase().includes(parameter("q").toLowerCase()))
              .sort((a, b) => a.name.localeCompare(b.name));
            return (
              <>
                <Table
                  rows={pageOf(rows)}
                  empty="No account has such a name."
                  columns={[
                    ["Account", (it) => it.name],
                    total("Connections", (it) => it.conns),
                    total("Leafnodes", (it) => it.leafnodes),
                    total("Messages in", (it) => ofClients(it.received)),
                    total("Messages out", (it) => ofClients(it.sent)),
                    total("Slow consumers", (it) => it.slow_consumers),
                    [
                      "See",
                      ({ id }) => (
                        <>
                          <Link to="connections" account={id}>
                            Clients
                          </Link>{" "}
                          <Link to="cluster/streams" account={id}>
                            Streams
                          </Link>
                        </>
                      ),
                      "number",
                    ],
                  ]}
                />
                <Pager total={rows.length} />
                <div class="foot">
                  The system user cannot read an account's messages. For that, add a login of the account.
                </div>
              </>
            );
          }}
        </Loaded>
      </Card>
    </>
  );
}
