// Draws a trace as a tree: a box for each server, and a branch for each thing that it does.
import type { Tone } from "../../nats/diagnosis";
import type { Report, Room, TraceEvent } from "../../nats/trace";
import { serverName, visible } from "../../text/format";
import { Badge, Card } from "../../ui/layout";

const KINDS = ["Client", "Route", "Gateway", "System", "Leafnode", "JetStream", "Account"];

const ROOMS: Record<Room, [tone: Tone, text: string]> = {
  fits: ["good", ""],
  refuses: ["bad", " is full, and refuses the message"],
  "removes oldest": ["warn", " is full, and removes its oldest messages to store this one"],
  replaces: ["plain", " replaces the oldest message of the subject"],
  unknown: ["plain", ", whose limits this login cannot check"],
};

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
  // A mapping, an export or an import only renames the message.
  const isDropped = !events.some((it) => it.type === "js" || it.type === "eg");
  return (
    <>
      <div class="node">
        <b>{serverName(report.server.name)}</b>
        <small>{visible(`${ingress?.subj} in account ${ingress?.acc}`)}</small>
      </div>
      <ul>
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
        {isDropped && (
          <li>
            <Badge tone="warn" label="Dropped" />{" "}
            {visible(ingress?.error ?? "Nobody subscribes to the subject, and no stream stores the message.")}
          </li>
        )}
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
    case "js": {
      if (event.nointerest)
        return ["Stream", "warn", `${event.stream} drops the message: no consumer has interest`];
      const [tone, text] = ROOMS[event.room ?? "fits"];
      return ["Stream", tone, `${event.stream}${text}`];
    }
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
