// One login: a connection to the server that the page came from. Its secret lives only in here.
import { type Authenticator, AuthorizationError, type NatsConnection, wsconnect } from "@nats-io/nats-core";
import { decode, encode } from "../text/bytes";
import { type Int, parse, stringify } from "../text/json";
import { ApiError, Refusal, asError } from "./errors";
import type { Draft } from "./message";
import { Requests } from "./requests";
import { literal, token } from "./subjects";

const ADDRESS = location.origin.replace(/^http/, "ws") + location.pathname;

export interface Login {
  name: string;
  authenticator?: Authenticator;
  inboxPrefix?: string;
}

/** A reply of the system account. */
export interface FromServer<T> {
  server: { name: string; id: string; time: string };
  data: T;
}

export class Session {
  readonly requests: Requests;
  readonly isSystem: boolean;
  readonly isClustered: boolean;
  readonly account: string;
  state: "connected" | "reconnecting" | "closed" = "connected";
  /** Why the server has ended the login. */
  closeReason = "";
  onChange = () => {};

  static async open({ name, authenticator, inboxPrefix }: Login): Promise<Session> {
    const prefix = literal(inboxPrefix || "_INBOX");
    try {
      const connection = await wsconnect({
        name: "NATS console",
        authenticator,
        servers: ADDRESS,
        // The content policy allows no other server.
        ignoreClusterUpdates: true,
        maxReconnectAttempts: -1,
        reconnectTimeWait: 1000,
        pingInterval: 10_000,
      });
      // The INFO that names the account follows the first PONG.
      await connection.flush();
      return new Session(connection, name, prefix);
    } catch (error) {
      if (error instanceof AuthorizationError)
        throw new Error(
          "The server refused this login. Check the credentials, and that the user may connect over WebSocket.",
        );
      throw new Error(
        `Cannot log in: ${asError(error).message || "the server is down, or does not allow this page's origin"}.`,
      );
    }
  }

  private constructor(
    readonly connection: NatsConnection,
    readonly name: string,
    inboxPrefix: string,
  ) {
    const info = connection.info as { acc_is_sys?: boolean; remote_account?: string };
    this.isSystem = info.acc_is_sys === true;
    this.isClustered = Boolean(connection.info?.cluster);
    this.account = info.remote_account ?? "";
    this.requests = new Requests(connection, inboxPrefix);
    void this.#watch();
    void connection.closed().then((error) => {
      this.closeReason = error?.message ?? "the connection was closed";
      this.#enter("closed");
    });
  }

  /** A request with JSON both ways. `exact` is as for `parse`. */
  async ask<T>(subject: string, body?: object, exact?: RegExp): Promise<T> {
    const [reply] = await this.requests.send(jsonDraft(subject, body));
    return readReply(reply, exact);
  }

  /** A request that every server answers. */
  async askAll<T>(subject: string, body?: object): Promise<FromServer<T>[]> {
    const replies = await this.requests.send(jsonDraft(subject, body), { many: true });
    return replies
      .map((reply) => readReply<FromServer<T>>(reply))
      .sort((a, b) => a.server.name.localeCompare(b.server.name));
  }

  /** A call of the JetStream API, such as `api("STREAM.INFO", ["ORDERS"])`. */
  async api<T>(call: string, names: string[] = [], body?: object): Promise<T> {
    return this.ask(["$JS.API", call, ...names.map(token)].join("."), body);
  }

  /** Publishes to a stream, and returns its acknowledgement. */
  async store(draft: Draft) {
    literal(draft.subject);
    const [reply] = await this.requests.send(draft);
    const ack = readReply<{ stream: string; seq: Int }>(reply);
    if (!ack.stream) throw new Error(`The reply on ${draft.subject} did not come from a stream.`);
    return ack;
  }

  async #watch() {
    for await (const status of this.connection.status()) {
      if (status.type === "disconnect") this.#enter("reconnecting");
      if (status.type === "reconnect") this.#enter("connected");
      if (status.type === "error") this.requests.refused(status.error.message);
    }
  }

  #enter(state: Session["state"]) {
    if (this.state === "closed") return;
    this.state = state;
    this.requests.setOnline(state === "connected");
    this.onChange();
  }
}

export const jsonDraft = (subject: string, body?: object): Draft => ({
  subject,
  headers: [],
  data: encode(body ? stringify(body) : ""),
});

/** Parses a JSON reply, and throws its error if it has one. */
export function readReply<T>(reply: Draft, exact?: RegExp): T {
  const body = parse<T & { error?: { code: number; err_code?: number; description: string } }>(
    decode(reply.data),
    exact,
  );
  if (!body.error) return body;
  const { code, err_code, description } = body.error;
  throw code === 403
    ? new Refusal(`The server refuses: ${description}`)
    : new ApiError(description, code, err_code);
}

/** Reads the server's greeting. Trying without a login would put an error into its log. */
export function needsLogin(): Promise<boolean> {
  const socket = new WebSocket(ADDRESS);
  socket.binaryType = "arraybuffer";
  return new Promise<boolean>((resolve) => {
    socket.onmessage = ({ data }) => resolve(decode(new Uint8Array(data)).includes('"auth_required":true'));
    socket.onclose = () => resolve(true);
    setTimeout(resolve, 5000, true);
  }).finally(() => socket.close());
}
