// The shell: the logins, the navigation, and the view that the address names.
import type { ComponentChildren } from "preact";
import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from "preact/hooks";
import { needsLogin } from "./nats/connect";
import { asError } from "./nats/errors";
import { Session } from "./nats/session";
import { visible } from "./text/format";
import { isSupported } from "./text/json";
import { Dialog } from "./ui/change";
import { type Shell, ShellContext, useSession } from "./ui/context";
import { Badge, Empty, NavLink, Notice, type Parent } from "./ui/layout";
import { address, go, parameter, route } from "./ui/route";
import { SubscriptionLink } from "./views/core/subscribe";
import { LoginForm } from "./views/login";
import { areasOf, currentView } from "./views";

/** An announcement stays long enough to be read. */
const announceMs = (text: string) => 5000 + 60 * text.length;
const STATES = {
  connected: { label: "Connected", tone: "good" },
  reconnecting: { label: "Reconnecting", tone: "warn" },
  closed: { label: "Logged out", tone: "bad" },
} as const;

export function App() {
  const [sessions, setSessions] = useState<Session[]>([]);
  const [current, setCurrent] = useState<Session | undefined>(undefined);
  const [isStarting, setStarting] = useState(true);
  const [failure, setFailure] = useState<Error | undefined>(undefined);
  const [, redraw] = useState({});

  function choose(session?: Session) {
    // A link stays open across the first login, but one login's view may not exist for the next.
    if (current && session && !currentView(session)) go(address(""));
    setCurrent(session);
  }

  function add(session: Session) {
    setFailure(undefined);
    session.onChange = () => redraw({});
    setSessions((all) => [...all.filter((it) => it.state !== "closed"), session]);
    choose(session);
  }

  function logOut() {
    void current?.connection.close();
    const others = sessions.filter((it) => it !== current);
    setSessions(others);
    choose(others[0]);
  }

  useLayoutEffect(() => {
    addEventListener("hashchange", () => redraw({}));
    const enter = async () => (await needsLogin()) || add(await Session.open({ name: "anonymous" }));
    void enter()
      .catch((error) => setFailure(asError(error)))
      .finally(() => setStarting(false));
  }, []);

  if (!isSupported)
    return (
      <main>
        <Notice tone="bad">The console needs Chrome 119, Firefox 135, Safari 18.4 or later.</Notice>
      </main>
    );
  if (!current)
    return (
      <main class="welcome">
        <h1>NATS console</h1>
        {isStarting ? (
          <Empty>Connecting…</Empty>
        ) : (
          <section>
            <LoginForm onLogin={add} failure={failure} />
          </section>
        )}
      </main>
    );

  // The key keeps all that one login has loaded from the next.
  return (
    <Frame key={current.requests.inbox} session={current} onLogin={add} onLogOut={logOut}>
      <select
        aria-label="Current login"
        value={sessions.indexOf(current)}
        onChange={(event) => choose(sessions[event.currentTarget.selectedIndex])}
      >
        {sessions.map(({ name, account }, n) => (
          <option value={n}>{visible(["", "$G"].includes(account) ? name : `${name} · ${account}`)}</option>
        ))}
      </select>
    </Frame>
  );
}

interface FrameProps extends Parent {
  session: Session;
  onLogin(session: Session): void;
  onLogOut(): void;
}

function Frame({ session, onLogin, onLogOut, children }: FrameProps) {
  const [revision, setRevision] = useState(0);
  const [dialog, setDialog] = useState<{ title: string; content: ComponentChildren } | undefined>(undefined);
  const [news, setNews] = useState({ text: "" });
  const main = useRef<HTMLElement>(null);
  const shell: Shell = {
    session,
    revision,
    refresh: () => setRevision((n) => n + 1),
    openDialog: (title, content) => setDialog({ title, content }),
    closeDialog: () => setDialog(undefined),
    announce: (text) => setNews({ text }),
  };
  const logIn = () => shell.openDialog("Add a login", <LoginForm onLogin={onLogin} />);
  const place = [route().view, ...["stream", "consumer", "bucket", "key", "sequence"].map(parameter)].join(
    " ",
  );

  useEffect(() => {
    const timer = setTimeout(() => news.text && setNews({ text: "" }), announceMs(news.text));
    return () => clearTimeout(timer);
  }, [news]);
  useLayoutEffect(() => {
    // Whatever the user does asks the server again, because a missing permission may have been granted.
    const listening = new AbortController();
    for (const type of ["click", "submit", "hashchange"])
      addEventListener(type, () => session.requests.forgetRefusals(), {
        capture: true,
        signal: listening.signal,
      });
    return () => listening.abort();
  }, []);
  useLayoutEffect(shell.closeDialog, [location.hash]);
  useLayoutEffect(() => {
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [place]);

  return (
    <ShellContext.Provider value={shell}>
      <header>
        <div class="bar">
          <h1>
            <a href={address("")}>NATS console</a>
          </h1>
          <span role="status">
            <Badge {...STATES[session.state]} />
          </span>
          <SubscriptionLink />
          <div class="actions">
            {children}
            <button onClick={logIn}>Add login</button>
            <button onClick={onLogOut}>Log out</button>
          </div>
        </div>
        <div class="bar">
          <nav aria-label="Areas">
            {areasOf(session).map((area) => (
              <NavLink
                href={address(Object.keys(area.views)[0]!)}
                isCurrent={area === currentView(session)?.area}
              >
                {area.title}
              </NavLink>
            ))}
          </nav>
        </div>
      </header>
      <main ref={main} tabIndex={-1}>
        {session.state === "reconnecting" && (
          <Notice tone="warn">
            <b>The connection is lost, so what you see is stale.</b> The console resumes when the server is
            back.
          </Notice>
        )}
        {session.state === "closed" && (
          <Notice tone="bad">
            This login has ended ({session.closeReason}), so what you see is stale.{" "}
            <button onClick={logIn}>Log in again</button>
          </Notice>
        )}
        <Boundary key={place}>
          <CurrentView />
        </Boundary>
      </main>
      <footer>
        Times are in {Intl.DateTimeFormat().resolvedOptions().timeZone}.{" "}
        <a href="console/licenses.txt" target="_blank">
          Licences
        </a>
      </footer>
      {dialog && (
        <Dialog title={dialog.title}>
          <Boundary>{dialog.content}</Boundary>
        </Dialog>
      )}
      <div class="toast" role="status">
        {news.text && <span>{visible(news.text)}</span>}
      </div>
    </ShellContext.Provider>
  );
}

function CurrentView() {
  const session = useSession();
  const View = currentView(session)?.View;
  if (View) return <View />;
  return (
    <Notice tone="warn">
      This login has no such view. The view may need a login of{" "}
      {session.isSystem ? "the account that it belongs to" : "the system account"}.
    </Notice>
  );
}

/** Any client may answer a request, in any shape. That must not take the shell and its logins down. */
function Boundary({ children }: Parent) {
  const [error, reset] = useErrorBoundary();
  useLayoutEffect(reset, [location.hash]);
  if (!error) return <>{children}</>;
  return (
    <Notice tone="bad">
      This cannot be shown, probably because a reply has an unexpected form ({asError(error).message}).{" "}
      <button onClick={reset}>Try again</button>
    </Notice>
  );
}
