import type { ConsumerInfo } from "../../nats/assets";
import { deadLetterSubject, isLetterOf, originOf, planReplay, streamOf } from "../../nats/dead-letters";
import { asError } from "../../nats/errors";
import type { Stored } from "../../nats/message";
import { Reader } from "../../nats/reader";
import type { Session } from "../../nats/session";
import { nats, withConfig, withMessage } from "../../text/command";
import { localTime, many, visible } from "../../text/format";
import { Action, Change } from "../../ui/change";
import { Diff } from "../../ui/editor";
import { Filters } from "../../ui/form";
import { Card, Empty, Notice } from "../../ui/layout";
import { preview } from "../../ui/payload";
import { Loaded, ONCE, useQuery } from "../../ui/query";
import { address, parameter } from "../../ui/route";
import { MessageLink } from "../messages/list";
import { Pages } from "../messages/pages";
import { updateStream } from "../streams/changes";
import { updateConsumer } from "./changes";

export function DeadLetters({ info }: { info: ConsumerInfo }) {
  const subject = deadLetterSubject(info) ?? "";
  const query = useQuery(async (session) => subject && streamOf(session, subject), [subject], ONCE);
  if (!subject)
    return (
      <Card>
        <Empty>
          This consumer keeps no dead letters. To keep the messages that its workers fail on, edit it and give
          it a dead-letter subject.
        </Empty>
      </Card>
    );
  return (
    <Card>
      <Filters fields={{ q: { label: "Contains" } }} />
      <Loaded query={query}>
        {(stream) => (
          <Pages
            stream={stream}
            filter={subject}
            test={(it) => isLetterOf(info, it)}
            empty="No dead letters."
            columns={[
              ["Letter", (it) => <MessageLink stream={stream} message={it} />],
              ["Time", (it) => localTime(it.time)],
              ["Why", (it) => originOf(it)?.why, "prose"],
              ["Payload", preview, "payload"],
              ["Action", (it) => <ReplayButton stream={stream} letter={it} />, "number"],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

interface Props {
  stream: string;
  letter: Stored;
}

export const ReplayButton = (props: Props) => (
  <Action label="Replay" title="Replay the dead letter">
    <Replay {...props} />
  </Action>
);

function Replay({ stream, letter }: Props) {
  async function load(session: Session) {
    // A list has only the beginning of a payload.
    const whole = await new Reader(session, stream, letter.subject).at(letter.sequence);
    if (!whole) throw new Error("The dead letter is gone. Someone may have replayed it.");
    return planReplay(session, whole);
  }
  const query = useQuery(load, [], ONCE);
  return <Loaded query={query}>{(plan) => <Steps stream={stream} letter={letter} plan={plan} />}</Loaded>;
}

function Steps({ stream, letter, plan }: Props & { plan: Awaited<ReturnType<typeof planReplay>> }) {
  const { origin, draft, newStream, newConsumer, bystanders, unchecked } = plan;
  const commands = [
    newStream && withConfig("stream edit", [origin.stream], newStream),
    newConsumer && withConfig("consumer edit", [origin.stream, origin.consumer], newConsumer),
    withMessage("pub", draft, "--jetstream"),
    nats("stream rmm", [stream, letter.sequence]),
  ];

  async function run(session: Session) {
    if (newStream) await updateStream(session, plan.stream.config, newStream);
    if (newConsumer) await updateConsumer(session, plan.consumer, newConsumer);
    const ack = await session.store(draft);
    if (ack.stream !== origin.stream)
      throw new Error(`The message went to ${ack.stream} instead, so its dead letter stays.`);
    await session
      .api("STREAM.MSG.DELETE", [stream], { seq: letter.sequence, no_erase: true })
      .catch((error) => {
        throw new Error(
          `The message was replayed, but its dead letter is still there. ${asError(error).message}`,
        );
      });
  }

  // From the view of a message, the way leads to the copy, where one sees what becomes of it.
  const next = parameter("sequence") && address("stream", { stream: origin.stream, subject: draft.subject });
  return (
    <Change
      verb="Replay"
      confirm={bystanders.length > 0 ? origin.consumer : undefined}
      command={commands.filter(Boolean).join(" &&\n")}
      run={run}
      done={`Gave the message back to ${origin.consumer}.`}
      next={next}
    >
      <p>
        The workers of <b>{visible(origin.consumer)}</b> get the message again, on the subject{" "}
        <code>{visible(draft.subject)}</code>. Then the dead letter is removed. Mirrors and sources without a
        filter copy the message too.
      </p>
      {newStream && (
        <Diff
          title="First, the stream must store such subjects"
          before={plan.stream.config}
          after={newStream}
        />
      )}
      {newConsumer && (
        <Diff title="The consumer must read them" before={plan.consumer.config} after={newConsumer} />
      )}
      {bystanders.length > 0 && (
        <Notice tone="warn">
          These consumers would get it a second time: {visible(bystanders.join(", "))}. To avoid that, first
          edit them to read only their own subjects.
        </Notice>
      )}
      {unchecked > 0 && (
        <Notice tone="warn">
          {many(unchecked, "other consumer")} could not be checked. One that reads all subjects gets the
          message a second time.
        </Notice>
      )}
    </Change>
  );
}
