// The inputs for a message to be sent.
import { useState } from "preact/hooks";
import { type Draft, readHeaders, writeHeaders } from "../nats/message";
import { asEditable, encode } from "../text/bytes";
import { size } from "../text/format";
import { Input } from "./form";

export function useDraft({
  subject: firstSubject = "",
  headers: firstHeaders = [],
  data = encode(""),
}: Partial<Draft>) {
  const [subject, setSubject] = useState(firstSubject);
  const [headers, setHeaders] = useState(writeHeaders(firstHeaders));
  const [text, setText] = useState(() => asEditable(data));
  const draft: Draft = {
    subject: subject.trim(),
    headers: readHeaders(headers.split("\n")),
    data: text === undefined ? data : encode(text),
  };
  const inputs = (
    <>
      <Input label="Subject" value={subject} set={setSubject} placeholder="orders.new" required />
      {text === undefined ? (
        <p>The payload of {size(data.length)} is not plain text, and is sent unchanged.</p>
      ) : (
        <Input label="Payload" value={text} set={setText} rows={5} />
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
