// Services that were built with a client library's service API (ADR-32).
import { NoReply, NoResponders } from "../../nats/errors";
import type { Draft } from "../../nats/message";
import { MAX_REPLIES } from "../../nats/requests";
import { type Session, jsonDraft, readReply } from "../../nats/session";
import { count, many, nanos } from "../../text/format";
import { Card, Link, Notice, Title } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { Pager, Table, pageOf } from "../../ui/table";

/** The endpoints of one instance, unless its reply is malformed. */
function endpointsOf(reply: Draft) {
  try {
    const { name, version, endpoints } = readReply<{
      name: unknown;
      version: unknown;
      endpoints?: Record<string, string>[];
    }>(reply);
    return (endpoints?.length ? endpoints : [{}]).map((it) => ({
      service: `${name} ${version}`,
      subject: String(it.subject ?? ""),
      requests: BigInt(it.num_requests ?? 0),
      errors: BigInt(it.num_errors ?? 0),
      time: BigInt(it.processing_time ?? 0),
      lastError: String(it.last_error ?? ""),
    }));
  } catch {
    return undefined;
  }
}

async function load(session: Session) {
  const replies = await session.requests
    .send(jsonDraft("$SRV.STATS"), { many: true, timeoutMs: 3000 })
    .catch((error) => {
      if (error instanceof NoResponders || error instanceof NoReply) return [];
      throw error;
    });
  const instances = replies.map(endpointsOf);
  const groups = Map.groupBy(
    instances.flatMap((it) => it ?? []),
    (it) => `${it.service} ${it.subject}`,
  );
  const rows = [...groups]
    .sort(([a], [b]) => a.localeCompare(b))
    .map(([, all]) => {
      const total = (field: "requests" | "errors" | "time") => all.reduce((sum, it) => sum + it[field], 0n);
      return {
        ...(all.find((it) => it.lastError) ?? all[0]!),
        instances: all.length,
        requests: total("requests"),
        errors: total("errors"),
        time: total("time"),
      };
    });
  return { rows, malformed: instances.filter((it) => !it).length, isCut: replies.length >= MAX_REPLIES };
}

export function Services() {
  const query = useQuery(load, []);
  return (
    <>
      <Title name="Services" />
      <Loaded query={query}>
        {({ rows, malformed, isCut }) => (
          <>
            {malformed > 0 && (
              <Notice tone="warn">{many(malformed, "instance")} sent figures that cannot be read.</Notice>
            )}
            {isCut && (
              <Notice tone="warn">
                Only the first {count(MAX_REPLIES)} instances to answer are counted.
              </Notice>
            )}
            <Card>
              <Table
                rows={pageOf(rows)}
                empty="No service answers. Services that use a client library's service API appear here."
                columns={[
                  ["Service", (it) => it.service],
                  [
                    "Endpoint",
                    ({ subject }) =>
                      subject && (
                        <Link to="messaging" tab="request" subject={subject}>
                          {subject}
                        </Link>
                      ),
                  ],
                  ["Instances", (it) => count(it.instances), "number"],
                  ["Requests", (it) => count(it.requests), "number"],
                  ["Mean time", (it) => (it.requests ? nanos(it.time / it.requests) : "–"), "number"],
                  ["Errors", (it) => count(it.errors), "number"],
                  ["Last error", (it) => it.lastError || "–"],
                ]}
              />
              <Pager total={rows.length} />
            </Card>
          </>
        )}
      </Loaded>
    </>
  );
}
