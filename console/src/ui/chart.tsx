// Live charts of what a view has seen since it was opened.
import { useMemo, useRef } from "preact/hooks";
import { ago } from "../text/format";
import { Card, Empty } from "./layout";

const MAX_POINTS = 150;

interface Props {
  title: string;
  /** The names of two lines. */
  lines: [string, string];
  /** Their values at `time`. Each new time adds a point. */
  values?: [number, number];
  time: string;
  show(n: number): string;
}

export function Chart({ title, lines, values, time, show }: Props) {
  const history = useRef<{ time: string; values: [number, number] }[]>([]);
  const points = useMemo(() => {
    if (values) history.current = [...history.current, { time, values }].slice(-MAX_POINTS);
    return history.current;
  }, [time]);
  const first = points[0];
  const last = points.at(-1);
  if (!first || !last)
    return (
      <Card title={title}>
        <Empty>Measuring…</Empty>
      </Card>
    );

  const peak = Math.max(...points.flatMap((point) => point.values));
  const start = Date.parse(first.time);
  const span = Date.parse(last.time) - start;
  const y = (value: number) => 98 - (88 * value) / (peak || 1);
  const line = (n: 0 | 1) =>
    span === 0
      ? `0,${y(first.values[n])} 100,${y(first.values[n])}`
      : points
          .map((point) => `${(100 * (Date.parse(point.time) - start)) / span},${y(point.values[n])}`)
          .join(" ");
  const legend = (
    <span>
      <span class="in">
        {show(last.values[0])} {lines[0]}
      </span>
      <span class="out">
        {show(last.values[1])} {lines[1]}
      </span>
    </span>
  );
  return (
    <Card title={title} aside={legend}>
      <div class="plot">
        <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label={title}>
          <polygon points={`0,100 ${line(0)} 100,100`} />
          <polyline class="out" points={line(1)} />
          <polyline class="in" points={line(0)} />
        </svg>
      </div>
      <div class="axis">
        <small>{ago(first.time)}</small>
        <small>peak {show(peak)}</small>
        <small>now</small>
      </div>
    </Card>
  );
}
