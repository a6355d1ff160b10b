// One bounded piece of a walk through a stream: a page, or a step of a search.
import { type Stored, abridged } from "./message";

const MAX_MS = 5000;
/** A scan that shows its progress, and that the user can stop, may take longer. */
const MAX_WATCHED_MS = 30_000;
const PROGRESS_MS = 200;

export type Test = (message: Stored) => boolean | Promise<boolean>;

export interface Scan {
  /** What passed the test, abridged. */
  found: Stored[];
  examined: number;
  /** The first sequence that was not examined, unless the walk has reached its end. */
  next?: bigint;
}

export interface Watcher {
  progress(examined: number): void;
  isStopped(): boolean;
}

export async function scan(
  walk: AsyncIterable<Stored>,
  limit: number,
  signal: AbortSignal,
  test: Test = () => true,
  watcher?: Watcher,
): Promise<Scan> {
  let reported = performance.now();
  const deadline = reported + (watcher ? MAX_WATCHED_MS : MAX_MS);
  const found = [];
  let examined = 0;
  for await (const message of walk) {
    signal.throwIfAborted();
    const now = performance.now();
    const isSpent = now > deadline || watcher?.isStopped();
    if (found.length >= limit || (isSpent && examined > 0))
      return { found, examined, next: message.sequence };
    if (now > reported + PROGRESS_MS) {
      reported = now;
      watcher?.progress(examined);
    }
    examined += 1;
    if (await test(message)) found.push(abridged(message));
  }
  return { found, examined };
}
