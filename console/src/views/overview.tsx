// An account at a glance.
import { useLayoutEffect, useRef } from "preact/hooks";
import { type ConsumerInfo, infosOf, listConsumers, listStreams } from "../nats/assets";
import type { Problem } from "../nats/diagnosis";
import { Refusal } from "../nats/errors";
import type { FromServer, Session } from "../nats/session";
import { count, rate, size, sum } from "../text/format";
import type { Int } from "../text/json";
import { problemList, update } from "../text/status";
import { Chart } from "../ui/chart";
import { Card, Empty, Link, Tile, Title, Usage } from "../ui/layout";
import { Loaded, type Query, useQuery } from "../ui/query";
import { address } from "../ui/route";
import { loadProblems } from "./problems";
import { ConsumerTable } from "./consumers/list";
import { STATZ, type Statz, ofClients } from "./system/accounts";

/** The backlog is summed over a sample, so that a large account costs no more than a small one. */
const SAMPLED_STREAMS = 20;
const SAMPLED_CONSUMERS = 256;
const SHOWN_CONSUMERS = 10;
const SHOWN_PROBLEMS = 20;

export function Overview() {
  const traffic = useQuery(loadTraffic, [], 1000);
  const backlog = useQuery(loadBacklog, []);
  const problems = useQuery(loadProblems, []);
  const sample = backlog.result?.value;
  const part = sample?.isPartial ? `, in a sample of ${count(sample.consumers.length)}` : "";
  return (
    <>
      <Title name="Overview" />
      <Limits />
      <Problems query={problems} />
      <div class="split">
        <div class="view">
          <Loaded query={traffic}>
            {({ rates }) => (
              <Chart
                title="Messages"
                lines={["in", "out"]}
                values={rates}
                time={traffic.result!.time}
                show={rate}
              />
            )}
          </Loaded>
        </div>
        <div class="view">
          <Loaded query={backlog}>
            {({ consumers }) => (
              <Chart
                title={`Backlog of consumers${part}`}
                lines={["waiting", "unacknowledged"]}
                values={[sum(consumers, (it) => it.num_pending), sum(consumers, (it) => it.num_ack_pending)]}
                time={backlog.result!.time}
                show={count}
              />
            )}
          </Loaded>
        </div>
      </div>
      {sample && (
        <Card title={`Consumers furthest behind${part}`}>
          <Loaded query={backlog}>
            {({ consumers }) => (
              <ConsumerTable
                rows={consumers.slice(0, SHOWN_CONSUMERS).map((info) => ({ name: info.name, info }))}
                problems={problems.error ? undefined : problems.result?.value}
                empty={
                  <>
                    No consumers yet. Start with a <Link to="streams">stream</Link>.
                  </>
                }
              />
            )}
          </Loaded>
        </Card>
      )}
    </>
  );
}

interface Tier {
  memory: Int;
  storage: Int;
  streams: number;
  consumers: number;
  limits: { max_memory: Int; max_storage: Int; max_streams: number; max_consumers: number };
}

function Limits() {
  const query = useQuery((session) => session.api<Tier & { tiers?: Record<string, Tier> }>("INFO"), []);
  return (
    <Loaded query={query}>
      {(account) =>
        Object.entries(account.tiers ?? { "": account }).map(([tier, { limits, ...used }]) => (
          <div class="tiles">
            <Usage
              title={`Stored in files ${tier}`}
              used={used.storage}
              limit={limits.max_storage}
              show={size}
            />
            <Usage
              title={`Stored in memory ${tier}`}
              used={used.memory}
              limit={limits.max_memory}
              show={size}
            />
            <Usage
              title={`Streams and buckets ${tier}`}
              used={used.streams}
              limit={limits.max_streams || -1}
              show={count}
            />
            <Tile title={`Consumers ${tier}`} value={count(used.consumers)}>
              {limits.max_consumers > 0
                ? `at most ${count(limits.max_consumers)} for each stream`
                : "no limit"}
            </Tile>
          </div>
        ))
      }
    </Loaded>
  );
}

interface Traffic {
  replies: FromServer<Statz>[];
  rates?: [number, number];
}

async function loadTraffic(session: Session, _: AbortSignal, previous?: Traffic): Promise<Traffic> {
  const replies = await session.askAll<Statz>(STATZ);
  // Server by server, so that one that restarts or misses a round makes no spike.
  const perSecond = (way: "received" | "sent") =>
    sum(replies, (now) => {
      const before = previous?.replies.find((it) => it.server.id === now.server.id);
      if (!before?.data.account_statz?.length) return 0;
      const total = ({ data }: typeof now) => sum(data.account_statz ?? [], (it) => ofClients(it[way]));
      return (
        (1000 * Math.max(total(now) - total(before), 0)) /
        (Date.parse(now.server.time) - Date.parse(before.server.time))
      );
    });
  return { replies, rates: previous && [perSecond("received"), perSecond("sent")] };
}

async function loadBacklog(session: Session) {
  const streams = await listStreams(session, { limit: 256 });
  const infos = infosOf(streams);
  const latest = infos
    .filter((it) => it.state.consumer_count > 0)
    .sort((a, b) => b.state.last_ts.localeCompare(a.state.last_ts))
    .slice(0, SAMPLED_STREAMS);
  const consumers: ConsumerInfo[] = [];
  for (const { config } of latest.sort((a, b) => a.state.consumer_count - b.state.consumer_count)) {
    if (consumers.length >= SAMPLED_CONSUMERS) break;
    try {
      consumers.push(...infosOf(await listConsumers(session, config.name, { limit: SAMPLED_CONSUMERS })));
    } catch (error) {
      // The login may see the consumers of some streams only.
      const isLastChance = consumers.length === 0 && config === latest.at(-1)?.config;
      if (!(error instanceof Refusal) || isLastChance) throw error;
    }
  }
  const behind = (it: ConsumerInfo) => Number(it.num_pending) + it.num_ack_pending;
  consumers.sort((a, b) => behind(b) - behind(a));
  return {
    consumers,
    isPartial: infos.length < streams.total || consumers.length < sum(infos, (it) => it.state.consumer_count),
  };
}

function Problems({ query }: { query: Query<Problem[]> }) {
  return (
    <Card title="Problems">
      <Loaded query={query}>
        {(problems) => (
          <>
            {problems.length > 0 ? (
              <ProblemList problems={problems.slice(0, SHOWN_PROBLEMS)} />
            ) : (
              <Empty>The servers see no problem in this account.</Empty>
            )}
            {problems.length > SHOWN_PROBLEMS && (
              <div class="foot">These are the worst of at least {count(problems.length)}.</div>
            )}
          </>
        )}
      </Loaded>
    </Card>
  );
}

function ProblemList({ problems }: { problems: Problem[] }) {
  const element = useRef<HTMLDivElement>(null);
  const hrefOf = ({ stream, consumer }: Problem) =>
    stream && address(consumer ? "consumer" : "stream", { stream, consumer });
  useLayoutEffect(() => update(element.current, [problemList(problems, hrefOf as () => never)]));
  return <div ref={element} />;
}
