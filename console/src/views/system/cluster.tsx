// The status page, drawn by its own code from a system request.
import { useLayoutEffect, useRef } from "preact/hooks";
import { nats } from "../../text/command";
import { LEVELS, STALE_SECONDS, drawStatus, drawTabs, mountAt, search, statusQuery } from "../../text/status";
import { Action, Change } from "../../ui/change";
import { useShell } from "../../ui/context";
import { Notice, Title } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { parameter } from "../../ui/route";

interface Status {
  cluster?: string;
  meta_leader?: string;
  level: keyof typeof LEVELS;
  age: number;
}

/** The status page prints these as they are. It computes with the other figures, which must be numbers. */
const EXACT = /_sequence$|^ack_floor$|^max_messages$/;

mountAt("/cluster");

export function Cluster() {
  const { refresh } = useShell();
  const query = useQuery(
    (session) =>
      session.ask<{ data: Status }>(
        `$SYS.REQ.SERVER.${session.connection.info?.server_id}.STATUSZ`,
        { query: statusQuery() },
        EXACT,
      ),
    [statusQuery()],
  );
  const status = query.result?.value.data;
  const [label, tone] = status && !query.error && status.age < STALE_SECONDS ? LEVELS[status.level] : [];
  return (
    <>
      <Title name={status?.cluster ? `Cluster ${status.cluster}` : "Cluster"}>
        {label && (
          <span id="state" class={`badge ${tone}`}>
            {label}
          </span>
        )}
        <input
          type="search"
          aria-label="Search names and subjects"
          placeholder="Search"
          defaultValue={parameter("q")}
          onChange={(event) => {
            search(event.currentTarget.value.trim());
            refresh();
          }}
        />
        {status?.meta_leader && (
          <Action label="Step down" title="Elect another meta leader">
            <Change
              verb="Step down"
              command={nats("server cluster step-down", [])}
              run={(session) => session.api("META.LEADER.STEPDOWN")}
              done="The meta leader has stepped down."
            >
              <p>
                {status.meta_leader} transfers the leadership of the cluster to another server. Streams and
                consumers keep their leaders, and keep working.
              </p>
            </Change>
          </Action>
        )}
      </Title>
      <Loaded query={query}>{({ data }) => <StatusPage status={data} />}</Loaded>
    </>
  );
}

function StatusPage({ status }: { status: Status }) {
  const tabs = useRef<HTMLElement>(null);
  const view = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    drawTabs(tabs.current, status);
    drawStatus(view.current, status);
  }, [status]);
  return (
    <>
      {status.age >= STALE_SECONDS && (
        <Notice tone="warn">These figures are stale: the server has stopped gathering them.</Notice>
      )}
      <nav ref={tabs} class="tabs" aria-label="Parts of the cluster" />
      <div ref={view} class="view" />
    </>
  );
}
