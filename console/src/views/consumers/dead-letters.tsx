import { useState } from "preact/hooks";
import { type ConsumerInfo, infosOf, listConsumers, reads } from "../../nats/assets";
import { deadLetterSubject, isLetterOf, letterFields, originOf, streamOf } from "../../nats/dead-letters";
import { asError } from "../../nats/errors";
import type { Draft, Stored } from "../../nats/message";
import { Reader } from "../../nats/reader";
import { loadTarget, replay, replayDraft } from "../../nats/replay";
import { searchFor } from "../../nats/search";
import type { Session } from "../../nats/session";
import { nats, withMessage } from "../../text/command";
import { count, localTime, many, visible } from "../../text/format";
import { Action, Change } from "../../ui/change";
import { useShell } from "../../ui/context";
import { Filters } from "../../ui/form";
import { Card, Empty, Notice } from "../../ui/layout";
import { preview } from "../../ui/payload";
import { Loaded, ONCE, useQuery } from "../../ui/query";
import { address, parameter } from "../../ui/route";
import { MessageLink } from "../messages/list";
import { Pages } from "../messages/pages";

/** The most dead letters of one replay, whose sequences the dialog holds. */
const MAX_REPLAYED = 10_000;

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
      <Loaded query={query}>{(store) => <Letters info={info} store={store} subject={subject} />}</Loaded>
    </Card>
  );
}

function Letters({ info, store, subject }: { info: ConsumerInfo; store: string; subject: string }) {
  const { revision } = useShell();
  const search = parameter("q");
  // A change may remove the selected letters, and another search may hide them. Both end the selection.
  const list = `${revision} ${search}`;
  const [selection, select] = useState({ list, sequences: [] as bigint[] });
  const selected = selection.list === list ? selection.sequences : [];
  const toggle = (sequence: bigint) =>
    select({
      list,
      sequences: selected.includes(sequence)
        ? selected.filter((it) => it !== sequence)
        : [...selected, sequence],
    });
  const letters = { store, subject, stream: info.stream_name, consumer: info.name };
  return (
    <>
      <Filters fields={{ q: { label: "Contains" } }}>
        <div class="actions">
          {selected.length > 0 && (
            <Action label={`Replay ${selected.length} selected`}>
              <Replay {...letters} sequences={selected} />
            </Action>
          )}
          <Action label={search ? "Replay all matches" : "Replay all"}>
            <Replay {...letters} search={search} />
          </Action>
        </div>
      </Filters>
      <Pages
        stream={store}
        filter={subject}
        test={(it) => isLetterOf(info, it)}
        fields={letterFields}
        empty="No dead letters."
        columns={[
          [
            "Letter",
            (it) => (
              <>
                <input
                  type="checkbox"
                  aria-label={`Select #${it.sequence}`}
                  checked={selected.includes(it.sequence)}
                  onChange={() => toggle(it.sequence)}
                />{" "}
                <MessageLink stream={store} message={it} />
              </>
            ),
          ],
          ["Time", (it) => localTime(it.time)],
          ["Why", (it) => originOf(it)?.why, "prose"],
          ["Payload", preview, "payload"],
          ["Action", (it) => <ReplayButton stream={store} letter={it} />, "number"],
        ]}
      />
    </>
  );
}

export function ReplayButton({ stream: store, letter }: { stream: string; letter: Stored }) {
  const { stream, consumer } = originOf(letter)!;
  return (
    <Action label="Replay" title="Replay the dead letter">
      <Replay {...{ store, stream, consumer }} subject={letter.subject} sequences={[letter.sequence]} />
    </Action>
  );
}

/** The dead letters of a consumer, which `store` has on `subject`: some `sequences`, or else all that match. */
interface Selection {
  store: string;
  subject: string;
  stream: string;
  consumer: string;
  sequences?: bigint[];
  search?: string;
}

/** Works out what a replay will do. Letters that come later, such as those that fail again, are no part of it. */
async function plan(session: Session, signal: AbortSignal, selection: Selection) {
  const { store, subject, sequences, search = "" } = selection;
  const target = await loadTarget(session, selection);
  const consumers = await listConsumers(session, selection.stream, { limit: 256 }).catch(() => ({
    total: 0,
    rows: [],
  }));
  const others = infosOf(consumers).filter((it) => it.name !== selection.consumer);

  const reader = new Reader(session, store, subject);
  const matches = searchFor(search, letterFields);
  async function* letters() {
    for (const sequence of sequences?.toSorted((a, b) => Number(a - b)) ?? []) {
      const letter = await reader.at(sequence);
      if (letter) yield letter;
    }
    if (sequences) return;
    const last = (await reader.last())?.sequence ?? 0n;
    for await (const letter of reader.forward()) {
      signal.throwIfAborted();
      if (letter.sequence > last) return;
      if (isLetterOf(target.consumer, letter) && (!search || matches(letter))) yield letter;
    }
  }

  const accepted: bigint[] = [];
  const bystanders = new Set<string>();
  const refused = { count: 0, reason: "" };
  let example: Draft | undefined;
  for await (const letter of letters()) {
    try {
      const draft = replayDraft(target, letter);
      example ??= draft;
      for (const other of others) if (reads(other.config, draft.subject)) bystanders.add(other.name);
      if (accepted.push(letter.sequence) === MAX_REPLAYED) break;
    } catch (error) {
      refused.count += 1;
      refused.reason ||= asError(error).message;
    }
  }
  if (!example)
    throw new Error(refused.reason || "There is no such dead letter. Someone may have replayed it.");
  const unchecked = target.stream.state.consumer_count - 1 - others.length;
  return { target, accepted, example, refused, bystanders: [...bystanders], unchecked };
}

function Replay(selection: Selection) {
  // The plan that the user has read stays as it is, also after a reconnect.
  const query = useQuery<Plan>(
    async (session, signal, previous) => previous ?? plan(session, signal, selection),
    [],
    ONCE,
  );
  return <Loaded query={query}>{(plan) => <Steps {...selection} plan={plan} />}</Loaded>;
}

type Plan = Awaited<ReturnType<typeof plan>>;

function describeReplay(consumer: string, given: number, total: number): string {
  const gave = given > 0 ? `Gave ${many(given, "message")} back to ${consumer}.` : "Nothing was sent.";
  if (given === total) return gave;
  return `${gave} Someone had already replayed or deleted ${many(total - given, "dead letter")}.`;
}

function Steps({ store, subject, stream, consumer, plan }: Selection & { plan: Plan }) {
  const { target, accepted, example, refused, bystanders, unchecked } = plan;
  // After a failure, the next click continues from here.
  const [progress, setProgress] = useState({ finished: 0, given: 0 });
  const isSingle = accepted.length === 1;
  const command = `${withMessage("pub", example, "--jetstream")} &&\n${nats("stream rmm", [store, accepted[0]!])}`;

  async function run(session: Session, signal: AbortSignal) {
    let { finished, given } = progress;
    for (const sequence of accepted.slice(finished)) {
      signal.throwIfAborted();
      if (await replay(session, target, store, subject, sequence)) given += 1;
      finished += 1;
      setProgress({ finished, given });
    }
    return given;
  }

  // From the view of a message, the way leads to the copy, where one sees what becomes of it.
  const next = parameter("sequence") && address("stream", { stream, subject: example.subject });
  return (
    <Change
      verb="Replay"
      confirm={bystanders.length > 0 || unchecked > 0 ? consumer : undefined}
      command={isSingle ? command : `${command}\n# and likewise for the other dead letters`}
      run={run}
      done={(given) => describeReplay(consumer, given, accepted.length)}
      next={next}
    >
      <p>
        The workers of <b>{visible(consumer)}</b> get {many(accepted.length, "message")} again,{" "}
        {isSingle ? "on the subject" : "on subjects such as"} <code>{visible(example.subject)}</code>. A dead
        letter is removed once its copy is stored for the consumer. Subscribers, mirrors and sources of the
        subject get the copy too. No configuration changes.
      </p>
      {bystanders.length > 0 && (
        <Notice tone="warn">
          These consumers will get {isSingle ? "it" : "messages"} a second time:{" "}
          {visible(bystanders.join(", "))}.
        </Notice>
      )}
      {unchecked > 0 && (
        <Notice tone="warn">
          {many(unchecked, "other consumer")} could not be checked, and may get messages a second time.
        </Notice>
      )}
      {target.stream.config.max_msgs_per_subject > 0 && (
        <Notice tone="warn">
          {visible(stream)} keeps {many(target.stream.config.max_msgs_per_subject, "message")} for each
          subject, so a copy may replace a message that was published after the original.
        </Notice>
      )}
      {refused.count > 0 && (
        <Notice tone="warn">
          {many(refused.count, "dead letter")} cannot be replayed, and will stay. {visible(refused.reason)}
        </Notice>
      )}
      {accepted.length === MAX_REPLAYED && (
        <Notice tone="warn">These are the oldest {count(MAX_REPLAYED)}. Replay again for the others.</Notice>
      )}
      {progress.finished > 0 && (
        <p role="status">
          Replayed {count(progress.given)} of {count(accepted.length)}.
          <progress value={progress.finished / accepted.length} aria-label="Replayed" />
        </p>
      )}
    </Change>
  );
}
