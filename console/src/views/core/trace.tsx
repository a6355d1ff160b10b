// Draws a trace as a tree: a box for each server, and a branch for each thing that it does.
import type { Tone } from "../../nats/diagnosis";
import type { Report, TraceEvent } from "../../nats/trace";
import { serverName, visible } from "../../text/format";
import { Badge, Card } from "../../ui/layout";

const KINDS = ["Client", "Route", "Gateway", "System", "Leafnode", "JetStream", "Account"];

interface Props {
  reports: Map<string, Report>;
}

export const Path = ({ reports }: Props) => (
  <Card title="The message's path">
    <div class="path">
      <Hop reports={reports} hop="" />
    </div>
  </Card>
);

function Hop({ reports, hop }: Props & { hop: string }) {
  const report = reports.get(hop);
  if (!report) return <div class="node unknown">This server has sent no report.</div>;
  const [ingress, ...events] = report.events;
  return (
    <>
      <div class="node">
        <b>{serverName(report.server.name)}</b>
        <small>{visible(`${ingress?.subj} in account ${ingress?.acc}`)}</small>
      </div>
      <ul>
        {events.length === 0 && (
          <li>
            <Badge tone="warn" label="Dropped" />{" "}
            {visible(ingress?.error ?? "Nobody subscribes to the subject, and no stream stores the message.")}
          </li>
        )}
        {events.map((event) => {
          const [label, tone, text] = describe(event);
          return (
            <li>
              <Badge label={label} tone={event.error ? "bad" : tone} />{" "}
              {visible(event.error ? `${text}: ${event.error}` : text)}
              {event.hop && event.hop.length > hop.length && <Hop reports={reports} hop={event.hop} />}
            </li>
          );
        })}
      </ul>
    </>
  );
}

function describe(event: TraceEvent): [label: string, tone: Tone, text: string] {
  switch (event.type) {
    case "sm":
      return ["Mapping", "plain", `to ${event.to}`];
    case "se":
      return ["Export", "plain", `to account ${event.acc} as ${event.to}`];
    case "si":
      return ["Service import", "plain", `to account ${event.acc} as ${event.to}`];
    case "js":
      return event.nointerest
        ? ["Stream", "warn", `${event.stream} drops the message: no consumer has interest`]
        : ["Stream", "good", `${event.stream}`];
    default: {
      const parts = [
        event.hop && "to",
        event.name || `id ${event.cid}`,
        event.acc && `in account ${event.acc}`,
        event.sub && `on ${event.sub}`,
        event.queue && `in queue group ${event.queue}`,
      ];
      return [
        KINDS[event.kind ?? 0] ?? "Link",
        event.hop ? "plain" : "good",
        parts.filter(Boolean).join(" "),
      ];
    }
  }
}
