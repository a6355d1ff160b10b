import type { Stored } from "../../nats/message";
import { localTime, size } from "../../text/format";
import { Filters } from "../../ui/form";
import { Card, Link } from "../../ui/layout";
import { preview } from "../../ui/payload";
import { parameter } from "../../ui/route";
import type { Column } from "../../ui/table";
import { Pages } from "./pages";

export const SUBJECT_FILTER = { label: "Subject", placeholder: "all; * and > are wildcards" };

/** The link names the subject too: under `read_permissions`, a sequence alone may be refused. */
export function MessageLink({ stream, message }: { stream: string; message: Stored }) {
  return (
    <Link
      to="message"
      stream={stream}
      sequence={message.sequence}
      subject={message.subject}
    >{`#${message.sequence}`}</Link>
  );
}

export const messageColumns = (stream: string): Column<Stored>[] => [
  ["Message", (it) => <MessageLink stream={stream} message={it} />],
  ["Time", (it) => localTime(it.time)],
  ["Subject", (it) => it.subject],
  ["Payload", preview, "payload"],
  ["Size", (it) => size(it.size), "number"],
];

export function Messages({ stream, isQueue }: { stream: string; isQueue?: boolean }) {
  const subject = parameter("subject");
  return (
    <Card>
      <Filters
        fields={{
          q: { label: "Contains", placeholder: "any text, such as an order number" },
          subject: SUBJECT_FILTER,
          from: { label: "From sequence" },
          since: { label: "From time", type: "datetime-local" },
        }}
      />
      <Pages
        stream={stream}
        filter={subject || ">"}
        columns={messageColumns(stream)}
        empty={subject ? "No message has such a subject." : "The stream is empty."}
      />
      {isQueue && (
        <div class="foot">
          This stream removes the messages that its consumers have processed. A message that has failed may be
          among a consumer's dead letters.
        </div>
      )}
    </Card>
  );
}
