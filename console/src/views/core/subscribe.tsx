import { useLayoutEffect } from "preact/hooks";
import { MAX_KEPT, MAX_PER_SECOND, Tap } from "../../nats/tap";
import { count, localTime, nanos, size, visible } from "../../text/format";
import { Action } from "../../ui/change";
import { useSession } from "../../ui/context";
import { Form, Input, useTask } from "../../ui/form";
import { useKept } from "../../ui/kept";
import { Card, Empty, Facts, Notice } from "../../ui/layout";
import { HeaderList, Payload, preview } from "../../ui/payload";
import { address, changed, go, parameter } from "../../ui/route";
import { Table } from "../../ui/table";

/** The login's subscription, which runs in all views until the user stops it. */
const useTap = () => useKept<Tap | undefined>("subscription", undefined);

/** Shows in the page's header that a subscription is running. */
export function SubscriptionLink() {
  const [tap] = useTap();
  if (!tap || tap.isStopped) return null;
  return (
    <a href={address("messaging", { tab: "subscribe" })} title={visible(tap.subject)}>
      Subscription: {count(tap.received)}
    </a>
  );
}

/** A link only fills in the subject: a subscription to a push consumer's subject would start its deliveries. */
export function Subscribe() {
  const session = useSession();
  const linked = parameter("subject");
  const [subject, setSubject] = useKept("subscription subject", linked);
  const [tap, setTap] = useTap();
  const task = useTask();
  const error = task.error ?? tap?.error;
  const isStopped = tap?.isStopped;
  useLayoutEffect(() => {
    if (linked) setSubject(linked);
  }, [linked]);

  async function start() {
    const next = new Tap(session, subject.trim());
    next.onChange = () => session.onChange();
    tap?.stop();
    setTap(next);
    go(changed({ subject: next.subject }));
  }

  return (
    <Card>
      <Form style="filters" submit={() => task.start(start)}>
        <Input label="Subject" value={subject} set={setSubject} placeholder="orders.>" required />
        <button class="primary">Subscribe</button>
        {tap && !isStopped && (
          <button type="button" onClick={() => tap.stop()}>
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
      {tap && (!tap.error || tap.received > 0) && (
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
                      <Facts
                        facts={[
                          ["Subject", it.subject],
                          ["Reply subject", it.reply ?? "none"],
                        ]}
                      />
                      <Payload message={it} />
                      <HeaderList message={it} />
                    </div>
                  </Action>
                ),
              ],
              ["Time", (it) => localTime(it.time)],
              [
                "Subject",
                (it) => (
                  <>
                    {visible(it.subject)}
                    {it.reply && <small>reply to {visible(it.reply)}</small>}
                  </>
                ),
              ],
              ["Payload", preview, "payload"],
              ["Size", (it) => size(it.size), "number"],
            ]}
          />
          <div class="foot">
            {isStopped ? "Stopped" : "Live"} on {visible(tap.subject)}, newest first. {count(tap.received)}{" "}
            received; the latest {MAX_KEPT} are kept.
          </div>
        </>
      )}
    </Card>
  );
}
