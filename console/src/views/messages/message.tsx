// One message of a stream.
import { originOf } from "../../nats/dead-letters";
import { type Draft, type Stored, ownHeaders } from "../../nats/message";
import { Reader } from "../../nats/reader";
import { nats, withMessage } from "../../text/command";
import { PLAIN, ago, localTime, readQuantity, visible } from "../../text/format";
import { Action, Change } from "../../ui/change";
import { useDraft } from "../../ui/draft";
import { Card, Empty, Facts, Link, Notice, Title } from "../../ui/layout";
import { HeaderList, Payload } from "../../ui/payload";
import { Loaded, ONCE, useQuery } from "../../ui/query";
import { address, parameter } from "../../ui/route";
import { ReplayButton } from "../consumers/dead-letters";
import { Fates } from "./fates";

export function MessageView() {
  const stream = parameter("stream");
  const sequence = parameter("sequence");
  const subject = parameter("subject");
  // JSON has replaced the bytes that are not UTF-8, so such a subject would match nothing.
  const filter = subject && !subject.includes("\ufffd") ? subject : ">";
  const query = useQuery(
    (session) => new Reader(session, stream, filter).at(readQuantity(sequence, PLAIN)),
    [stream, sequence, filter],
    ONCE,
  );
  const message = query.result?.value;
  const origin = message && originOf(message);
  return (
    <>
      <Title
        name={`Message #${sequence}`}
        path={[
          <Link to="streams">Streams</Link>,
          <Link to="stream" stream={stream}>
            {stream}
          </Link>,
        ]}
      >
        {message && (
          <>
            {origin && <ReplayButton stream={stream} letter={message} />}
            <Action label="Publish again">
              <Publish
                start={{
                  ...message,
                  subject: origin?.subject ?? message.subject,
                  headers: ownHeaders(message),
                }}
              />
            </Action>
            <Action label="Delete" title={`Delete message #${sequence}`} style="danger">
              <Delete stream={stream} message={message} />
            </Action>
          </>
        )}
      </Title>
      {origin && (
        <Notice tone="warn">
          This is a dead letter of{" "}
          <Link to="consumer" stream={origin.stream} consumer={origin.consumer}>
            {origin.consumer}
          </Link>
          . {visible(origin.why)}.
        </Notice>
      )}
      <Loaded query={query}>
        {(message) =>
          message ? (
            <>
              <div class="split top">
                <Payload message={message} />
                <div class="view">
                  <Card title="Details">
                    <Facts
                      facts={[
                        [
                          "Subject",
                          <Link to="stream" stream={stream} subject={message.subject}>
                            {message.subject}
                          </Link>,
                        ],
                        ["Stored", `${localTime(message.time)}, ${ago(message.time)}`],
                        ["Exact time", message.time],
                      ]}
                    />
                  </Card>
                  <HeaderList message={message} />
                </div>
              </div>
              <Fates stream={stream} message={message} />
            </>
          ) : (
            <Card>
              <Empty>
                The stream has no such message. It may have been consumed, deleted, or removed by a limit.
              </Empty>
            </Card>
          )
        }
      </Loaded>
    </>
  );
}

export function Publish({ start }: { start: Partial<Draft> }) {
  const { draft, inputs } = useDraft(start);
  return (
    <Change
      verb="Publish"
      command={withMessage("pub", draft, "--jetstream")}
      run={(session) => session.store(draft)}
      done="The stream has acknowledged the message."
    >
      <p>Every consumer and subscriber of the subject gets this as a new message.</p>
      {inputs}
    </Change>
  );
}

function Delete({ stream, message }: { stream: string; message: Stored }) {
  return (
    <Change
      verb="Delete"
      confirm={stream}
      command={nats("stream rmm", [stream, message.sequence])}
      run={(session) => session.api("STREAM.MSG.DELETE", [stream], { seq: message.sequence })}
      done={`Deleted message #${message.sequence}.`}
      next={address("stream", { stream })}
    >
      <p>This removes the message for good, for all consumers.</p>
    </Change>
  );
}
