import {
  type Authenticator,
  credsAuthenticator,
  tokenAuthenticator,
  usernamePasswordAuthenticator,
} from "@nats-io/nats-core";
import { useState } from "preact/hooks";
import { type Login, Session } from "../nats/session";
import { FileInput, Form, Input, Switch, useTask } from "../ui/form";
import { Notice } from "../ui/layout";

const METHODS = ["Password", "Token", "Creds file", "None"] as const;

async function readCreds(file: File): Promise<Authenticator> {
  const authenticator = credsAuthenticator(new Uint8Array(await file.arrayBuffer()));
  try {
    // The client library reads the file only when it signs.
    authenticator("nonce");
  } catch (error) {
    throw new Error(`${file.name} is not a creds file: it needs a user's JWT and seed.`, { cause: error });
  }
  return authenticator;
}

/** `failure` is that of the attempt to enter without a login. */
export function LoginForm({ onLogin, failure }: { onLogin(session: Session): void; failure?: Error }) {
  const [method, setMethod] = useState<(typeof METHODS)[number]>(failure ? "None" : "Password");
  const [user, setUser] = useState("");
  const [secret, setSecret] = useState("");
  const [file, setFile] = useState<File | undefined>(undefined);
  const [inboxPrefix, setInboxPrefix] = useState("");
  const task = useTask();
  const error = task.isBusy ? undefined : (task.error ?? failure);

  async function login(): Promise<Login> {
    if (method === "Password")
      return { name: user, authenticator: usernamePasswordAuthenticator(user, secret) };
    if (method === "Token") return { name: "token", authenticator: tokenAuthenticator(secret.trim()) };
    if (method === "None") return { name: "anonymous" };
    if (!file) throw new Error("Choose a creds file.");
    return {
      name: file.name.replace(/\.creds$/, ""),
      authenticator: await readCreds(file),
    };
  }

  return (
    <Form
      submit={() => task.start(async () => onLogin(await Session.open({ ...(await login()), inboxPrefix })))}
    >
      <Switch label="Log in with" options={METHODS} value={method} set={setMethod} />
      {method === "Password" && (
        <>
          <Input label="User" value={user} set={setUser} autocomplete="username" required />
          <Input
            label="Password"
            type="password"
            value={secret}
            set={setSecret}
            autocomplete="current-password"
          />
        </>
      )}
      {method === "Token" && (
        <Input
          label="Token"
          type="password"
          value={secret}
          set={setSecret}
          hint="The server's token, or an access token of your OIDC provider."
          required
        />
      )}
      {method === "Creds file" && (
        <>
          <FileInput label="Creds file" set={setFile} />
          <small>The file's key signs in the browser, and is not sent.</small>
        </>
      )}
      {method === "None" && (
        <p>For a server without logins, or a server that identifies you by a cookie or a certificate.</p>
      )}
      <details>
        <summary>Advanced</summary>
        <Input
          label="Inbox prefix"
          value={inboxPrefix}
          set={setInboxPrefix}
          placeholder="_INBOX"
          hint="For a user who may receive replies only below a prefix of their own."
        />
      </details>
      {!isSecureContext && (
        <Notice tone="warn">This page has no TLS: others on the network can read and change it.</Notice>
      )}
      {error && <Notice tone="bad">{error.message}</Notice>}
      <button class="primary">{task.isBusy ? "Logging in…" : "Log in"}</button>
      <small>
        Log in as any NATS user, with that user's permissions. The login stays in this tab's memory, and a
        reload forgets it.
      </small>
    </Form>
  );
}
