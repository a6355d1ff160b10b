// Work in progress, which outlasts its view. It stays in memory for as long as its login.
import { useState } from "preact/hooks";
import type { Session } from "../nats/session";
import { useSession } from "./context";

/** Each login has a fixed number of keys, and so needs no other bound. */
const stores = new WeakMap<Session, Map<string, unknown>>();

/** State that all views of the login share under `key`. Without a key, it ends with its component. */
export function useKept<T>(key: string | undefined, first: T): [T, (value: T) => void] {
  const session = useSession();
  const own = useState(first);
  if (key === undefined) return own;

  const store = stores.get(session) ?? new Map<string, unknown>();
  stores.set(session, store);
  function set(value: T) {
    store.set(key!, value);
    session.onChange();
  }
  return [store.has(key) ? (store.get(key) as T) : first, set];
}
