// Changes of a key. Each expects the revision that the user has seen, and so overwrites nobody else's.
import { useState } from "preact/hooks";
import { ApiError, WRONG_SEQUENCE } from "../../nats/errors";
import type { Headers, Stored } from "../../nats/message";
import type { Session } from "../../nats/session";
import { token } from "../../nats/subjects";
import { asEditable, encode } from "../../text/bytes";
import { nats } from "../../text/command";
import { Change } from "../../ui/change";
import { Input } from "../../ui/form";
import { Notice } from "../../ui/layout";
import { address } from "../../ui/route";

interface Props {
  bucket: string;
  name?: string;
  entry?: Stored;
}

async function write(
  session: Session,
  { bucket, name = "", entry }: Props,
  value: string,
  headers: Headers = [],
) {
  if (!entry && !/^[\w/=.-]+$/.test(name))
    throw new Error("A key may have letters, digits and the characters _ - / = and dots.");
  try {
    await session.store({
      subject: `$KV.${token(bucket)}.${name}`,
      data: encode(value),
      headers: [...headers, ["Nats-Expected-Last-Subject-Sequence", String(entry?.sequence ?? 0)]],
    });
  } catch (error) {
    if (!(error instanceof ApiError && WRONG_SEQUENCE.includes(error.code))) throw error;
    throw new Error(
      entry
        ? `Someone has changed this key since revision ${entry.sequence}. Nothing was saved: close this dialog to see the new value.`
        : "This key has a history already. Open the key to edit its value.",
    );
  }
}

export function PutKey({ bucket, name: given, entry }: Props) {
  const text = entry ? asEditable(entry.data) : "";
  const [name, setName] = useState(given ?? "");
  const [value, setValue] = useState(text ?? "");
  const command = entry
    ? nats("kv update", [bucket, name, value, entry.sequence])
    : nats("kv create", [bucket, name, value]);
  return (
    <Change
      verb="Save"
      confirm={text === undefined ? name : undefined}
      command={command}
      run={(session) => write(session, { bucket, name, entry }, value)}
      done={`Saved ${name}.`}
      next={address("key", { bucket, key: name })}
    >
      {!given && <Input label="Key" value={name} set={setName} required />}
      {text === undefined && (
        <Notice tone="warn">The current value is not plain text. Your input replaces the whole value.</Notice>
      )}
      <Input label="Value" value={value} set={setValue} rows={8} />
    </Change>
  );
}

export function DeleteKey(props: Required<Props>) {
  const { bucket, name } = props;
  return (
    <Change
      verb="Delete"
      confirm={name}
      command={nats("kv del", [bucket, name])}
      run={(session) => write(session, props, "", [["KV-Operation", "DEL"]])}
      done={`Deleted ${name}.`}
    >
      <p>Earlier values stay as far as the bucket keeps history.</p>
    </Change>
  );
}
