// The inputs for a message to be sent.
import { useLayoutEffect, useMemo } from "preact/hooks";
import { type Draft, readHeaders, writeHeaders } from "../nats/message";
import { asEditable, encode } from "../text/bytes";
import { size } from "../text/format";
import { Input } from "./form";
import { useKept } from "./kept";

/** With a `key`, the draft outlasts its view. A subject in `start`, as from a link, replaces the kept subject. */
export function useDraft(start: Partial<Draft>, key?: string) {
  const { data = encode("") } = start;
  const editable = useMemo(() => asEditable(data), []);
  const [subject, setSubject] = useKept(key && `${key} subject`, start.subject ?? "");
  const [headers, setHeaders] = useKept(key && `${key} headers`, writeHeaders(start.headers ?? []));
  const [text, setText] = useKept(key && `${key} payload`, editable?.text ?? "");
  useLayoutEffect(() => {
    if (start.subject) setSubject(start.subject);
  }, [start.subject]);
  const draft: Draft = {
    subject: subject.trim(),
    headers: readHeaders(headers.split("\n")),
    data: editable ? editable.toBytes(text) : data,
  };
  const inputs = (
    <>
      <Input label="Subject" value={subject} set={setSubject} placeholder="orders.new" required />
      {!editable ? (
        <p>The payload of {size(data.length)} is not plain text, and is sent unchanged.</p>
      ) : (
        <Input label="Payload" value={text} set={setText} rows={5} hint={editable.hint} />
      )}
      <Input
        label="Headers"
        value={headers}
        set={setHeaders}
        rows={2}
        placeholder="Name: value, one on each line"
      />
    </>
  );
  return { draft, inputs };
}
