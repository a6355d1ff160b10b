// JSON in which 64-bit integers stay exact.

/** An integer from the server: a `bigint` if a `number` would round it. */
export type Int = number | bigint;

declare global {
  interface JSON {
    rawJSON(text: string): unknown;
  }
}

/** Whether this browser gives access to the source text of JSON numbers. */
export const isSupported = "rawJSON" in JSON;

/** Parses `text`. Large integers become `bigint`s, in the members whose names match `exact`. */
export function parse<T>(text: string, exact = /^/): T {
  // A reviver makes parsing several times slower, and few documents need it.
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  return JSON.parse(text, (key, value, context?: { source?: string }) => {
    const source = context?.source ?? "";
    const isRounded = /^-?\d+$/.test(source) && !Number.isSafeInteger(value);
    return isRounded && exact.test(key) ? BigInt(source) : value;
  });
}

export function stringify(value: unknown, indent?: number): string {
  return JSON.stringify(value, (_, it) => (typeof it === "bigint" ? JSON.rawJSON(String(it)) : it), indent);
}

export interface Token {
  text: string;
  kind?: "key" | "string" | "literal";
}

/** Deeper levels are not indented further, or "[[[[…" would take quadratic space. */
const MAX_INDENT = 16;

/** Lays out a payload for reading, if it is JSON. Numbers, order and duplicate keys stay as written. */
export function layOut(text: string): Token[] | undefined {
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  const words = text.match(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|[^\s{}[\],:]+/g) ?? [];
  let depth = 0;
  const newLine = (step: number) => {
    depth += step;
    return "\n" + "  ".repeat(Math.min(depth, MAX_INDENT));
  };
  return words.map((word, n): Token => {
    if (word === "{" || word === "[") return { text: word + newLine(1) };
    if (word === "}" || word === "]") return { text: newLine(-1) + word };
    if (word === ",") return { text: word + newLine(0) };
    if (word === ":") return { text: ": " };
    if (!word.startsWith('"')) return { text: word, kind: "literal" };
    return { text: word, kind: words[n + 1] === ":" ? "key" : "string" };
  });
}
