// The `nats` commands that the console shows. People paste them, so no name may reach a shell as code.
import type { Draft } from "../nats/message";
import { asText, encode, hex, toBase64 } from "./bytes";
import { HIDDEN } from "./format";
import { type Int, stringify } from "./json";

/** A larger payload is left to a file. */
const MAX_INLINE_BYTES = 8192;

function quote(word: string): string {
  if (/^[\w./:-][\w./:=,-]*$/.test(word)) return word;
  // A terminal would act on control characters, even between quotes.
  const escape = (hidden: string) => `'$'\\x${hex(encode(hidden)).replaceAll(" ", "\\x")}''`;
  return `'${word.replaceAll("'", "'\\''").replace(HIDDEN, escape)}'`;
}

/** A command line. Flags that are empty or false are left out. */
export function nats(verb: string, operands: (string | Int)[], ...flags: (string | false)[]): string {
  const names = operands.map(String);
  const options = flags.filter((flag): flag is string => Boolean(flag));
  const looksLikeFlag = names.some((name) => /^[-@]/.test(name));
  const words = looksLikeFlag ? [...options, "--", ...names] : [...names, ...options];
  return ["nats", verb, ...words.map(quote)].join(" ");
}

/** A command that takes the configuration of a stream or consumer. */
export function withConfig(verb: string, operands: string[], config: object): string {
  const command = nats(verb, operands, "--config=/dev/stdin", verb.endsWith("edit") && "--force");
  return `${command} <<< ${quote(stringify(config))}`;
}

/** A command that sends a message. */
export function withMessage(
  verb: "pub" | "request",
  { subject, headers, data }: Draft,
  ...own: string[]
): string {
  const flags = [...own, ...headers.map(([name, value]) => `--header=${name}:${value}`)];
  const fromInput = nats(verb, [subject], ...flags, "--no-templates", "--force-stdin");
  if (data.length > MAX_INLINE_BYTES) return `${fromInput} < payload.bin`;
  const text = asText(data);
  if (text === undefined) return `echo ${toBase64(data)} | base64 -d | ${fromInput}`;
  return nats(verb, [subject, text], ...flags, (subject + text).includes("{{") && "--no-templates");
}
