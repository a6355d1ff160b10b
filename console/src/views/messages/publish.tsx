// Publishes a message to a stream, and reports what the stream has done with it.
import { WRONG_STREAM, hasCode } from "../../nats/errors";
import type { Draft } from "../../nats/message";
import type { Session } from "../../nats/session";
import { isReserved, literal } from "../../nats/subjects";
import { withMessage } from "../../text/command";
import { Change } from "../../ui/change";
import { useDraft } from "../../ui/draft";
import { Notice } from "../../ui/layout";

interface Props {
  /** The stream in which the user expects the message. */
  stream: string;
  start: Partial<Draft>;
  /** No other stream may store the message. Without this, a message of a mirror can go to its origin. */
  isBound?: boolean;
  /** The stream sends no acknowledgements. */
  isSilent?: boolean;
}

export function Publish({ stream, start, isBound, isSilent }: Props) {
  const { draft: typed, inputs } = useDraft(start);
  const draft: Draft = isBound
    ? { ...typed, headers: [...typed.headers, ["Nats-Expected-Stream", stream]] }
    : typed;

  async function run(session: Session): Promise<string> {
    if (isSilent) {
      await session.requests.publish({ ...draft, subject: literal(draft.subject) });
      return `The message was sent. ${stream} does not say whether it has stored a message.`;
    }
    const ack = await session.store(draft).catch((error) => {
      if (!hasCode(error, WRONG_STREAM)) throw error;
      throw new Error(`${draft.subject} belongs to another stream than ${stream}, so nothing was stored.`);
    });
    if (ack.duplicate)
      throw new Error(`Nothing was stored: message #${ack.seq} of ${ack.stream} had the same Nats-Msg-Id.`);
    if (ack.stream !== stream)
      return `The message went into ${ack.stream} as #${ack.seq}, not into ${stream}.`;
    return `${stream} has acknowledged the message as #${ack.seq}.`;
  }

  return (
    <Change
      verb="Publish"
      disabled={isReserved(draft.subject)}
      command={isSilent ? withMessage("pub", draft) : withMessage("pub", draft, "--jetstream")}
      run={run}
      done={(outcome) => outcome}
    >
      <p>Every consumer and subscriber of the subject gets this as a new message.</p>
      {inputs}
      {isReserved(draft.subject) && (
        <Notice tone="warn">
          A message on this subject is a command to the server, so it is not sent from here.
        </Notice>
      )}
    </Change>
  );
}
