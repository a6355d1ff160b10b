import type { ComponentChildren } from "preact";
import { PAGE_SIZE } from "../nats/assets";
import { count, visible } from "../text/format";
import { Empty } from "./layout";
import { changed, offset } from "./route";

export type Column<Row> = [
  title: string,
  cell: (row: Row) => ComponentChildren,
  style?: "number" | "prose" | "payload",
];

interface Props<Row> {
  rows: Row[];
  columns: Column<Row>[];
  /** What to say if there are no rows. */
  empty: ComponentChildren;
  /** Keeps focus with its row where rows move. */
  keyOf?: (row: Row) => string;
  /** The titles of the columns that the address can name as its `sort`. */
  sortable?: string[];
  sort?: [title: string, direction: "ascending" | "descending"];
}

export function Table<Row>({ rows, columns, empty, keyOf, sortable = [], sort }: Props<Row>) {
  if (rows.length === 0) return <Empty>{empty}</Empty>;
  const shown = (content: ComponentChildren) => (typeof content === "string" ? visible(content) : content);
  return (
    <div class="scroll" tabIndex={0}>
      <table>
        <thead>
          <tr>
            {columns.map(([title, , style]) => (
              <th class={style} aria-sort={title === sort?.[0] ? sort[1] : undefined}>
                {sortable.includes(title) ? (
                  <a href={changed({ sort: title, offset: undefined })}>{title}</a>
                ) : (
                  title
                )}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={keyOf?.(row)}>
              {columns.map(([, cell, style]) => (
                <td class={style}>{shown(cell(row))}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

/** Turns the pages of a list, by the `offset` in the address. */
export function Pager({ total, note }: { total: number; note?: string }) {
  const first = offset();
  const end = Math.min(first + PAGE_SIZE, total);
  if (first === 0 && end === total) return null;
  return (
    <div class="foot">
      <span>
        {first < end ? `${count(first + 1)}–${count(end)}` : 0} of {count(total)} {note}
      </span>
      {first > 0 && <a href={changed({ offset: Math.max(first - PAGE_SIZE, 0) })}>Previous</a>}
      {end < total && <a href={changed({ offset: end })}>Next</a>}
    </div>
  );
}

/** The rows of the current page, of a list that is at hand as a whole. */
export const pageOf = <Row,>(rows: Row[]) => rows.slice(offset(), offset() + PAGE_SIZE);
