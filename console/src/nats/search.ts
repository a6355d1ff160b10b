// Searches the text of messages. Each list names the fields that count, and shows where a message matches.
import { decode } from "../text/bytes";
import { type Stored, writeHeaders } from "./message";

/** The searchable texts of a message, by the names under which a match is shown. */
export type Fields = (message: Stored) => Record<string, string | undefined>;

export interface Match {
  field: string;
  before: string;
  text: string;
  after: string;
}

/** How many characters a match has on each side. */
const CONTEXT = 24;

export const messageFields: Fields = ({ subject, headers, data }) => ({
  Subject: subject,
  Payload: decode(data),
  Headers: writeHeaders(headers),
});

/** Returns a function that finds the first occurrence of `text` in a message, in any case. */
export function searchFor(text: string, fields: Fields): (message: Stored) => Match | undefined {
  const pattern = new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "i");
  return (message) => {
    for (const [field, value = ""] of Object.entries(fields(message))) {
      const start = value.search(pattern);
      if (start < 0) continue;
      const end = start + text.length;
      // A slice would keep the whole payload in memory.
      return structuredClone({
        field,
        before: (start > CONTEXT ? "…" : "") + value.slice(Math.max(start - CONTEXT, 0), start),
        text: value.slice(start, end),
        after: value.slice(end, end + CONTEXT) + (end + CONTEXT < value.length ? "…" : ""),
      });
    }
    return undefined;
  };
}
