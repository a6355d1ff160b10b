// The building blocks of a view, in the look of the status page.
import { type ComponentChildren, Fragment } from "preact";
import { useEffect } from "preact/hooks";
import type { Tone } from "../nats/diagnosis";
import { visible } from "../text/format";
import type { Int } from "../text/json";
import { type Parameters, address, parameter, route } from "./route";

export interface Parent {
  children?: ComponentChildren;
}

export function Link({ to, children, ...parameters }: { to: string; children: string } & Parameters) {
  return <a href={address(to, parameters)}>{visible(children)}</a>;
}

/** The head of a view: the links that lead to it, its name, and what one can do. */
export function Title({ name, path = [], children }: Parent & { name: string; path?: ComponentChildren[] }) {
  useEffect(() => {
    document.title = `${visible(name)} · NATS console`;
  }, [name]);
  return (
    <div class="title">
      {path.map((step) => (
        <span class="step">{step}</span>
      ))}
      <h2>{visible(name)}</h2>
      <div class="actions">{children}</div>
    </div>
  );
}

export function Card({ title, aside, children }: Parent & { title?: string; aside?: ComponentChildren }) {
  return (
    <section>
      {title && (
        <div class="head">
          <h2>{title}</h2>
          {aside && <div class="actions">{aside}</div>}
        </div>
      )}
      {children}
    </section>
  );
}

/** The parts of a view, of which the address chooses one. `keep` names the view itself. */
export function Tabs({ keep, tabs }: { keep: Parameters; tabs: Record<string, ComponentChildren> }) {
  const slug = (title: string) => title.toLowerCase().replaceAll(" ", "-");
  const titles = Object.keys(tabs);
  const current = titles.find((title) => slug(title) === parameter("tab")) ?? titles[0]!;
  return (
    <>
      <nav class="tabs" aria-label="Parts of this view">
        {titles.map((title) => (
          <NavLink href={address(route().view, { ...keep, tab: slug(title) })} isCurrent={title === current}>
            {title}
          </NavLink>
        ))}
      </nav>
      <Fragment key={current}>{tabs[current]}</Fragment>
    </>
  );
}

export function NavLink({ href, isCurrent, children }: Parent & { href: string; isCurrent: boolean }) {
  return (
    <a href={href} class={isCurrent ? "current" : ""} aria-current={isCurrent && "page"}>
      {children}
    </a>
  );
}

export const Badge = ({ tone, label }: { tone: Tone; label: string }) => (
  <span class={`badge ${tone}`}>{label}</span>
);
export const Empty = ({ children }: Parent) => <p class="empty">{children}</p>;

export function Notice({ tone, children }: Parent & { tone: Tone }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : undefined}>
      <span>{children}</span>
    </div>
  );
}

export function Tile({ title, value, children }: Parent & { title: string; value: string }) {
  return (
    <div class="tile">
      <small>{title}</small>
      <b>{value}</b>
      <small>{children}</small>
    </div>
  );
}

/** A figure against its limit, which is negative if there is none. */
export function Usage({
  title,
  used,
  limit,
  show,
}: {
  title: string;
  used: Int;
  limit: Int;
  show: (n: Int) => string;
}) {
  const share = Number(used) / Number(limit);
  return (
    <Tile title={title} value={show(used)}>
      {limit < 0 ? "no limit" : `of ${show(limit)}`}
      {limit > 0 && (
        <progress
          class={share >= 0.9 ? "full" : ""}
          value={share}
          aria-label={`${title}: share of the limit`}
        />
      )}
    </Tile>
  );
}

export function Facts({ facts }: { facts: [string, ComponentChildren][] }) {
  return (
    <dl>
      {facts.map(([name, value]) => (
        <>
          <dt>{visible(name)}</dt>
          <dd>{typeof value === "string" ? visible(value) : value}</dd>
        </>
      ))}
    </dl>
  );
}
