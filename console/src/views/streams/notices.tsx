// What is wrong with a stream itself, above every view of the stream or its bucket.
import { type StreamInfo, streamInfo } from "../../nats/assets";
import { type Problem, type Verdict, verdictOf } from "../../nats/diagnosis";
import { withConfig } from "../../text/command";
import { visible } from "../../text/format";
import { Action, Change } from "../../ui/change";
import { Notice } from "../../ui/layout";
import { Loaded, ONCE, useQuery } from "../../ui/query";
import { useProblems } from "../problems";
import { updateStream } from "./changes";

/** The problems that a new `loss_accepted` in the stream's metadata ends (docs/runbook.md). */
const LOSSES = ["messages_lost", "stream_emptied", "messages_not_copied", "messages_missed"];

const STOPPED: Verdict = {
  label: "Mirror has stopped",
  tone: "warn",
  why: "Its origin was deleted or has other messages, so its contents may be outdated. It refuses direct gets, which clients use to read keys.",
  advice: "Promote the mirror, or create it again.",
};

export const VerdictNotice = ({ label, tone, why, advice = "" }: Verdict) => (
  <Notice tone={tone}>
    <b>{visible(label)}.</b> {visible(`${why} ${advice}`)}
  </Notice>
);

/** Without `info`, the problems may tell why the stream is missing or does not answer. */
export function StreamNotices({ stream, info }: { stream: string; info?: StreamInfo }) {
  const own = (useProblems() ?? []).filter((it) => it.stream === stream);
  const shown = own.filter((it) => !it.consumer).map(verdictOf);
  const missing = own.filter((it) => it.kind === "messages_missed").map((it) => it.consumer);
  // The servers list the problem only after some seconds.
  const remoteError = info?.remote?.error;
  return (
    <>
      {info?.mirror_stopped && <VerdictNotice {...STOPPED} />}
      {info?.guarantees?.reason && (
        <VerdictNotice label="Reads may be stale" tone="warn" why={`The reason: ${info.guarantees.reason}`} />
      )}
      {remoteError && !own.some((it) => it.kind === "remote_storage_failing") && (
        <VerdictNotice label="Remote storage is failing" tone="warn" why={`The reason: ${remoteError}`} />
      )}
      {shown.map((verdict) => (
        <VerdictNotice {...verdict} />
      ))}
      {missing.length > 0 && (
        <VerdictNotice
          label="Consumers have missed messages"
          tone="warn"
          why={`Retention has removed messages that were not processed by ${missing.join(", ")}.`}
        />
      )}
      <AcceptLosses stream={stream} problems={own} />
    </>
  );
}

/** The button that accepts all losses of a stream and its consumers, if there are any among `problems`. */
export function AcceptLosses({ stream, problems = [] }: { stream: string; problems?: Problem[] }) {
  const losses = problems.filter((it) => it.stream === stream && LOSSES.includes(it.kind));
  if (losses.length === 0) return null;
  return (
    <div class="actions">
      <Action label="Accept the loss" title={`Accept the losses of ${stream}`}>
        <Accept stream={stream} losses={losses} />
      </Action>
    </div>
  );
}

function Accept({ stream, losses }: { stream: string; losses: Problem[] }) {
  const query = useQuery((session) => streamInfo(session, stream), [stream], ONCE);
  return <Loaded query={query}>{(info) => <AcceptForm info={info} losses={losses} />}</Loaded>;
}

function AcceptForm({ info: { config }, losses }: { info: StreamInfo; losses: Problem[] }) {
  const done = `Accepted the losses of ${config.name}. Their problems end within a minute.`;
  const accepted = () => ({
    ...config,
    metadata: { ...config.metadata, loss_accepted: new Date().toISOString() },
  });
  return (
    <Change
      verb="Accept"
      confirm={config.name}
      command={withConfig("stream edit", [config.name], accepted())}
      run={(session) => updateStream(session, config, accepted(), done)}
      done={(outcome) => outcome}
    >
      <p>
        The servers stop reporting what this stream and its consumers have lost so far. No message comes back.
        A key whose latest value is lost gets its previous value.
      </p>
      {losses.map(({ consumer, cause }) => (
        <VerdictNotice label={consumer ?? config.name} tone="plain" why={cause} />
      ))}
    </Change>
  );
}
