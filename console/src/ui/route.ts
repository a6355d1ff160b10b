// The address after "#" is the whole state of a view: "#/VIEW?PARAMETERS".

export type Parameters = Record<string, string | number | bigint | undefined>;

export function route() {
  const [, view = "", query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/) ?? [];
  const parameters: Record<string, string | undefined> = Object.fromEntries(new URLSearchParams(query));
  return { view, parameters };
}

export const parameter = (name: string) => route().parameters[name] ?? "";

/** Where the page of a list begins. */
export const offset = () => Math.max(parseInt(parameter("offset")) || 0, 0);

export function address(view: string, parameters: Parameters = {}): string {
  const given = Object.entries(parameters).filter(([, value]) => value);
  const query = String(new URLSearchParams(given.map(([name, value]) => [name, String(value)])));
  return `#/${view}${query && "?" + query}`;
}

/** The current address with some parameters changed. */
export const changed = (changes: Parameters) => address(route().view, { ...route().parameters, ...changes });

export function go(href: string) {
  location.hash = href;
}
