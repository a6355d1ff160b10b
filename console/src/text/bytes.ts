// Payloads as text.

const encoder = new TextEncoder();
const lenient = new TextDecoder("utf-8", { ignoreBOM: true });
const strict = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });

export const encode = (text: string) => encoder.encode(text);
export const decode = (data: Uint8Array) => lenient.decode(data);

/** Returns the bytes as text, unless they are binary. */
export function asText(data: Uint8Array): string | undefined {
  try {
    const text = strict.decode(data);
    return /[\0-\x08\x0e-\x1f]/.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** Text for a text area, which would drop carriage returns, and the way back to bytes. */
export interface Editable {
  text: string;
  toBytes(text: string): Uint8Array;
  hint?: string;
}

/** Prepares bytes for editing, unless they are binary. Unchanged text gives the same bytes back. */
export function asEditable(data: Uint8Array): Editable | undefined {
  const text = asText(data);
  if (text === undefined) return undefined;
  if (!text.includes("\r")) return { text, toBytes: encode };
  if (!/\r(?!\n)|(?<!\r)\n/.test(text))
    return {
      text: text.replaceAll("\r\n", "\n"),
      toBytes: (edited) => encode(edited.replaceAll("\n", "\r\n")),
      hint: "Lines end with CRLF.",
    };
  if (text.includes("␍")) return undefined;
  return {
    text: text.replaceAll("\r", "␍"),
    toBytes: (edited) => encode(edited.replaceAll("␍", "\r")),
    hint: "␍ stands for a carriage return.",
  };
}

export function fromBase64(text: string): Uint8Array {
  const binary = atob(text);
  const data = new Uint8Array(binary.length);
  for (let n = 0; n < data.length; n++) data[n] = binary.charCodeAt(n);
  return data;
}

export const toBase64 = (data: Uint8Array) =>
  btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));
export const toBase64Url = (data: Uint8Array) => toBase64(data).replaceAll("+", "-").replaceAll("/", "_");

export const hex = (data: Uint8Array) =>
  Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

export function hexDump(data: Uint8Array): string {
  const lines = [];
  for (let at = 0; at < data.length; at += 16) {
    const row = data.subarray(at, at + 16);
    const letters = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hex(row).padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}
