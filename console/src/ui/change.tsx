// Every change goes through `Change`, which shows its command, and asks for a name if it destroys something.
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { asError, isUncertain } from "../nats/errors";
import type { Session } from "../nats/session";
import { visible } from "../text/format";
import { useShell } from "./context";
import { Form, Input, useTask } from "./form";
import { Notice, type Parent } from "./layout";
import { go } from "./route";

/** A button that opens its children in a dialog. They stay as they were at the click. */
export function Action({
  label,
  title = label,
  style,
  children,
}: Parent & { label: string; title?: string; style?: "primary" | "danger" | "link" }) {
  const { openDialog } = useShell();
  return (
    <button type="button" class={style} onClick={() => openDialog(title, children)}>
      {label}
    </button>
  );
}

export function Dialog({ title, children }: Parent & { title: string }) {
  const { closeDialog } = useShell();
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const element = dialog.current!;
    element.showModal();
    element.querySelector<HTMLElement>("input:enabled, textarea, select:enabled")?.focus();
    // Closing gives the focus back to the button.
    return () => element.close();
  }, []);
  return (
    <dialog ref={dialog} aria-labelledby="dialog-title" onCancel={closeDialog}>
      <div class="head">
        <h2 id="dialog-title">{visible(title)}</h2>
        <button type="button" aria-label="Close" onClick={closeDialog}>
          ×
        </button>
      </div>
      {children}
    </dialog>
  );
}

interface Props<Result> extends Parent {
  verb: string;
  /** The `nats` command that does the same. */
  command: string;
  /** What the user must type first. */
  confirm?: string;
  disabled?: boolean;
  /** Makes the change, or throws why nothing has changed. `signal` tells that the dialog was closed. */
  run(session: Session, signal: AbortSignal): Promise<Result>;
  /** What to announce afterwards. It is a function if the server can succeed in more than one way. */
  done: string | ((result: Result) => string);
  /** Where to go afterwards. */
  next?: string;
}

function explain(error: unknown): string {
  const advice = isUncertain(error) ? " The change may have been made: check before you repeat it." : "";
  return asError(error).message + advice;
}

export function Change<Result>({
  verb,
  command,
  confirm,
  disabled,
  run,
  done,
  next,
  children,
}: Props<Result>) {
  const shell = useShell();
  const task = useTask();
  const [typed, setTyped] = useState("");
  const closed = useMemo(() => new AbortController(), []);
  useLayoutEffect(() => () => closed.abort(), []);
  const isDestructive = confirm !== undefined;
  const isReady = !disabled && !task.isBusy && (!isDestructive || typed === visible(confirm));

  async function apply() {
    try {
      const result = await run(shell.session, closed.signal);
      shell.announce(typeof done === "string" ? done : done(result));
    } catch (error) {
      if (closed.signal.aborted)
        shell.announce(error === closed.signal.reason ? "Cancelled." : `${verb}: ${explain(error)}`);
      throw error;
    } finally {
      // A failure may follow a partial change, or mean that the view is out of date.
      shell.refresh();
    }
    if (closed.signal.aborted) return;
    shell.closeDialog();
    if (next) go(next);
  }

  return (
    <Form submit={() => isReady && task.start(apply)}>
      {children}
      <Command text={command} />
      <div class="conclusion">
        {isDestructive && (
          <Input label={`Type ${visible(confirm)} to confirm`} value={typed} set={setTyped} />
        )}
        {task.error && <Notice tone="bad">{visible(explain(task.error))}</Notice>}
        <div class="actions">
          <button type="button" onClick={shell.closeDialog}>
            Cancel
          </button>
          <button class={isDestructive ? "primary danger" : "primary"} disabled={!isReady}>
            {task.isBusy ? "Working…" : verb}
          </button>
        </div>
      </div>
    </Form>
  );
}

export function Command({ text }: { text: string }) {
  const [copied, setCopied] = useState("");
  // Browsers have no clipboard for a page without TLS, except on this machine.
  const copy = () => navigator.clipboard.writeText(text).then(() => setCopied(text));
  return (
    <div class="command">
      <small>The same on the command line</small>
      {isSecureContext && (
        <button type="button" onClick={copy}>
          {copied === text ? "Copied" : "Copy"}
        </button>
      )}
      <pre tabIndex={0}>{text}</pre>
    </div>
  );
}
