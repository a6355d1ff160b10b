import { useEffect, useState } from "preact/hooks";
import { MAX_KEPT, MAX_PER_SECOND, Tap } from "../../nats/tap";
import { count, localTime, nanos, size } from "../../text/format";
import { Action } from "../../ui/change";
import { useSession } from "../../ui/context";
import { Form, Input, useTask } from "../../ui/form";
import { Card, Empty, Notice } from "../../ui/layout";
import { HeaderList, Payload, preview } from "../../ui/payload";
import { changed, go, parameter } from "../../ui/route";
import { Table } from "../../ui/table";

/** A link only fills in the subject: a subscription to a push consumer's subject would start its deliveries. */
export function Subscribe() {
  const session = useSession();
  const [subject, setSubject] = useState(parameter("subject"));
  const [isStopped, setStopped] = useState(false);
  const [, redraw] = useState({});
  const task = useTask<Tap>();
  const tap = task.value;
  const error = task.error ?? tap?.error;

  useEffect(() => {
    if (!tap || isStopped) return;
    const timer = setInterval(() => {
      tap.renew();
      redraw({});
    }, 1000);
    return () => {
      clearInterval(timer);
      tap.close();
    };
  }, [tap, isStopped]);

  async function start() {
    go(changed({ subject }));
    setStopped(false);
    return new Tap(session, subject.trim());
  }

  return (
    <Card>
      <Form style="filters" submit={() => task.start(start)}>
        <Input label="Subject" value={subject} set={setSubject} placeholder="orders.>" required />
        <button class="primary">Subscribe</button>
        {tap && !isStopped && (
          <button type="button" onClick={() => setStopped(true)}>
            Stop
          </button>
        )}
      </Form>
      {error && <Notice tone="bad">{error.message}</Notice>}
      {!tap && !error && (
        <Empty>
          See messages as they are published. * stands for one word of a subject, and &gt; for all the rest.
        </Empty>
      )}
      {tap && !error && (
        <>
          {tap.skippedMs > 0 && (
            <Notice tone="warn">
              Skipped what was published during {nanos(tap.skippedMs * 1e6)} in all: the console takes{" "}
              {MAX_PER_SECOND} messages a second, and none while it is disconnected.
            </Notice>
          )}
          <Table
            rows={tap.kept}
            keyOf={(it) => String(it.number)}
            empty={isStopped ? "No message came." : "Waiting for messages…"}
            columns={[
              [
                "Message",
                (it) => (
                  <Action label={`#${it.number}`} title={it.subject} style="link">
                    <div class="form">
                      <Payload message={it} />
                      <HeaderList message={it} />
                    </div>
                  </Action>
                ),
              ],
              ["Time", (it) => localTime(it.time)],
              ["Subject", (it) => it.subject],
              ["Payload", preview, "payload"],
              ["Size", (it) => size(it.size), "number"],
            ]}
          />
          <div class="foot">
            {isStopped ? "Stopped" : "Live"}, newest first. {count(tap.received)} received; the latest{" "}
            {MAX_KEPT} are kept.
          </div>
        </>
      )}
    </Card>
  );
}
