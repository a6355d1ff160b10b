// What every view gets from the shell around it.
import { type ComponentChildren, createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Session } from "../nats/session";

export interface Shell {
  session: Session;
  /** Counts the refreshes, at each of which all queries run again. */
  revision: number;
  refresh(): void;
  openDialog(title: string, content: ComponentChildren): void;
  closeDialog(): void;
  /** Says for a moment what was done. */
  announce(text: string): void;
}

export const ShellContext = createContext<Shell | undefined>(undefined);
export const useShell = () => useContext(ShellContext)!;
export const useSession = () => useShell().session;
