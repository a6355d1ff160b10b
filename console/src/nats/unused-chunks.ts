// Chunks in an object store that belong to no object: an upload was interrupted, or a login could not purge.
import type { Int } from "../text/json";
import type { StreamInfo } from "./assets";
import { objectOf } from "./objects";
import { Reader } from "./reader";
import type { Session } from "./session";
import { token } from "./subjects";

/** An upload has no object until it ends. It counts as interrupted when no chunk has come for this long. */
export const QUIET_SECONDS = 30;
/** Each listed upload costs a request for its newest chunk. */
const MAX_LISTED = 50;

/** The unused chunks of one upload. */
export interface Unused {
  subject: string;
  chunks: Int;
  /** The sequence and the time of the newest chunk. */
  sequence: bigint;
  time: string;
  isQuiet: boolean;
}

export async function findUnused(
  session: Session,
  bucket: string,
  signal: AbortSignal,
): Promise<{ total: number; uploads: Unused[] }> {
  const stream = `OBJ_${bucket}`;
  const prefix = `$O.${token(bucket)}.C.`;

  // The chunks are listed before the objects, so that an upload that ends meanwhile has its object.
  const counts = new Map<string, Int>();
  let now = Infinity;
  for (let offset = 0; ;) {
    const { state, total, ts } = await session.api<StreamInfo & { total: number }>("STREAM.INFO", [stream], {
      subjects_filter: `${prefix}*`,
      offset,
    });
    now = Math.min(now, Date.parse(ts));
    const page = Object.entries(state.subjects ?? {});
    // A publisher can store a message under "*", which a purge would take for all chunks.
    for (const [subject, chunks] of page) if (!/\.[*>]$/.test(subject)) counts.set(subject, chunks);
    offset += page.length;
    if (page.length === 0 || offset >= total) break;
  }
  for await (const record of new Reader(session, stream, `$O.${bucket}.M.>`).forward()) {
    signal.throwIfAborted();
    const info = objectOf(record);
    if (info && !info.deleted) counts.delete(prefix + info.nuid);
  }

  const uploads: Unused[] = [];
  for (const [subject, chunks] of [...counts].slice(0, MAX_LISTED)) {
    const last = await new Reader(session, stream, subject).last();
    if (!last) continue;
    const isQuiet = now - Date.parse(last.time) >= QUIET_SECONDS * 1000;
    uploads.push({ subject, chunks, sequence: last.sequence, time: last.time, isQuiet });
  }
  return { total: counts.size, uploads };
}

/** Removes the chunks of those uploads that are still as the user has seen them. Returns the number of chunks. */
export async function removeUnused(
  session: Session,
  bucket: string,
  seen: Unused[],
  signal: AbortSignal,
): Promise<number> {
  let removed = 0;
  for (const { subject, sequence } of (await findUnused(session, bucket, signal)).uploads) {
    if (!seen.some((it) => it.subject === subject && it.sequence === sequence)) continue;
    signal.throwIfAborted();
    const { purged } = await session.api<{ purged: Int }>("STREAM.PURGE", [`OBJ_${bucket}`], {
      filter: subject,
    });
    removed += Number(purged);
  }
  if (removed === 0)
    throw new Error("Nothing was removed: the chunks are gone, or their upload has continued.");
  return removed;
}
