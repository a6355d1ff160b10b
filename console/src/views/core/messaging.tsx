// Core NATS by hand.
import type { ComponentChildren } from "preact";
import type { Draft } from "../../nats/message";
import { literal } from "../../nats/subjects";
import { trace } from "../../nats/trace";
import { decode } from "../../text/bytes";
import { nats, withMessage } from "../../text/command";
import { nanos, size, visible } from "../../text/format";
import { Command } from "../../ui/change";
import { useSession } from "../../ui/context";
import { useDraft } from "../../ui/draft";
import { Form, useTask } from "../../ui/form";
import { useKept } from "../../ui/kept";
import { Card, Empty, Notice, type Parent, Tabs, Title } from "../../ui/layout";
import { HeaderList, Payload } from "../../ui/payload";
import { parameter } from "../../ui/route";
import { Subscribe } from "./subscribe";
import { Path } from "./trace";

export function Messaging() {
  const session = useSession();

  async function publish(draft: Draft) {
    await session.requests.publish(draft);
    return (
      <Notice tone="good">
        Published {size(draft.data.length)} to {visible(draft.subject)}.
      </Notice>
    );
  }

  async function request(draft: Draft) {
    const began = performance.now();
    const [reply] = await session.requests.send(draft);
    return (
      <>
        <Payload title={`Reply after ${nanos((performance.now() - began) * 1e6)}`} message={reply} />
        <HeaderList message={reply} />
      </>
    );
  }

  const traceCommand = ({ subject, data, headers }: Draft) =>
    nats(
      "trace",
      data.length ? [subject, decode(data)] : [subject],
      ...headers.map((pair) => `--header=${pair.join(":")}`),
    );
  return (
    <>
      <Title name="Messaging" />
      <Tabs
        keep={{}}
        tabs={{
          Publish: (
            <Send verb="Publish" send={publish} command={(draft) => withMessage("pub", draft)}>
              The message goes to all who subscribe to its subject now, and into the stream that stores it, if
              there is one.
            </Send>
          ),
          Request: (
            <Send verb="Send request" send={request} command={(draft) => withMessage("request", draft)}>
              The first reply appears here.
            </Send>
          ),
          Subscribe: <Subscribe />,
          Trace: (
            <Send
              verb="Trace"
              send={async (draft) => <Path reports={await trace(session, draft)} />}
              command={traceCommand}
            >
              A trace shows the path that a message would take through servers and accounts. Nobody receives
              it, and no stream stores it.
            </Send>
          ),
        }}
      />
    </>
  );
}

interface Props extends Parent {
  verb: string;
  command(draft: Draft): string;
  /** Sends the message, and returns what to show in place of the children. */
  send(draft: Draft): Promise<ComponentChildren>;
}

function Send({ verb, command, send, children }: Props) {
  const { draft, inputs } = useDraft({ subject: parameter("subject") }, verb);
  const [outcome, setOutcome] = useKept<ComponentChildren>(`${verb} outcome`, undefined);
  const task = useTask();
  async function submit() {
    setOutcome(undefined);
    setOutcome(await send({ ...draft, subject: literal(draft.subject) }));
  }
  return (
    <div class="split top">
      <Card>
        <Form submit={() => task.start(submit)}>
          {inputs}
          <Command text={command(draft)} />
          <div class="actions">
            <button class="primary">{verb}</button>
          </div>
        </Form>
      </Card>
      <div class="view" aria-live="polite">
        {task.error ? (
          <Notice tone="bad">{task.error.message}</Notice>
        ) : (
          (outcome ?? (
            <Card>
              <Empty>{task.isBusy ? "Waiting…" : children}</Empty>
            </Card>
          ))
        )}
      </div>
    </div>
  );
}
