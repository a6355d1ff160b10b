// One bounded piece of a walk through a stream: a page, or a step of a search.
import { decode } from "../text/bytes";
import { type Stored, abridged, writeHeaders } from "./message";

const MAX_MESSAGES = 5000;
const MAX_BYTES = 64 * 1024 * 1024;
const MAX_MS = 5000;

export type Test = (message: Stored) => boolean | Promise<boolean>;

export interface Scan {
  /** What passed the test, abridged. */
  found: Stored[];
  examined: number;
  /** The first sequence that was not examined, unless the walk has reached its end. */
  next?: bigint;
}

export async function scan(
  walk: AsyncIterable<Stored>,
  limit: number,
  signal: AbortSignal,
  test: Test = () => true,
): Promise<Scan> {
  const deadline = performance.now() + MAX_MS;
  const found = [];
  let examined = 0;
  let bytes = 0;
  for await (const message of walk) {
    signal.throwIfAborted();
    const isSpent = examined >= MAX_MESSAGES || bytes >= MAX_BYTES || performance.now() > deadline;
    if (found.length >= limit || (isSpent && examined > 0))
      return { found, examined, next: message.sequence };
    examined += 1;
    bytes += message.size;
    if (await test(message)) found.push(abridged(message));
  }
  return { found, examined };
}

/** Whether the subject, the headers or the payload contain a text, in any case. */
export function contains(message: Stored, text: string): boolean {
  if (!text) return true;
  const parts = [message.subject, writeHeaders(message.headers), decode(message.data)];
  return parts.some((part) => part.toLowerCase().includes(text.toLowerCase()));
}
