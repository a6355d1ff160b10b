// What a message contains. It only ever becomes text nodes.
import { useMemo, useState } from "preact/hooks";
import type { Message } from "../nats/message";
import { asText, decode, hex, hexDump } from "../text/bytes";
import { count, size, visible } from "../text/format";
import { layOut } from "../text/json";
import { Switch } from "./form";
import { Card, Empty, Facts } from "./layout";

const SHOWN_BYTES = 128 * 1024;
const SHOWN_HEADERS = 200;
/** Beyond this many tokens, JSON has no colours: each would be an element. */
const COLOURED_TOKENS = 10_000;

/** One line for a table. */
export function preview({ data }: Message): string {
  const start = decode(data.subarray(0, 800)).slice(0, 200);
  return /[\0-\x08\ufffd]/.test(start) ? hex(data.subarray(0, 48)) : start.replace(/\s+/g, " ");
}

/** Hands a file to the browser, with a type that it will not run. */
export function save(name: string, parts: BlobPart[]) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

export function Json({ text }: { text: string }) {
  const tokens = useMemo(() => layOut(text), [text]);
  if (!tokens) return <Empty>This is not JSON.</Empty>;
  if (tokens.length > COLOURED_TOKENS)
    return <pre tabIndex={0}>{visible(tokens.map((token) => token.text).join(""))}</pre>;
  return (
    <pre tabIndex={0}>
      {tokens.map(({ text, kind }) => (kind ? <span class={kind}>{visible(text)}</span> : text))}
    </pre>
  );
}

const FORMS = ["JSON", "Text", "Hex"] as const;

function bestForm(data: Uint8Array): (typeof FORMS)[number] {
  const text = asText(data);
  if (text === undefined) return "Hex";
  return data.length <= SHOWN_BYTES && layOut(text) ? "JSON" : "Text";
}

export function Payload({ message, title = "Payload" }: { message: Message; title?: string }) {
  const best = useMemo(() => bestForm(message.data), [message]);
  const [form = best, setForm] = useState<typeof best | undefined>(undefined);
  if (message.size === 0)
    return (
      <Card title={title}>
        <Empty>The payload is empty.</Empty>
      </Card>
    );

  const shown = message.data.subarray(0, SHOWN_BYTES);
  const tools = (
    <>
      <small>{size(message.size)}</small>
      <Switch label="Show as" options={FORMS} value={form} set={setForm} />
      {message.data.length === message.size && (
        <button type="button" onClick={() => save("payload.bin", [message.data.slice()])}>
          Download
        </button>
      )}
    </>
  );
  return (
    <Card title={title} aside={tools}>
      {form === "JSON" && <Json text={decode(shown)} />}
      {form === "Text" && <pre tabIndex={0}>{visible(decode(shown))}</pre>}
      {form === "Hex" && (
        <pre tabIndex={0} class="hex">
          {hexDump(shown)}
        </pre>
      )}
      {shown.length < message.size && <div class="foot">Only the first {size(shown.length)} are shown.</div>}
    </Card>
  );
}

export function HeaderList({ message: { headers } }: { message: Message }) {
  if (headers.length === 0) return null;
  return (
    <Card title="Headers">
      <Facts facts={headers.slice(0, SHOWN_HEADERS)} />
      {headers.length > SHOWN_HEADERS && (
        <div class="foot">And {count(headers.length - SHOWN_HEADERS)} more.</div>
      )}
    </Card>
  );
}
