// One login: a connection to the server that the page came from. Its secret lives only in here.
import type { Authenticator, NatsConnection } from "@nats-io/nats-core";
import { decode, encode } from "../text/bytes";
import { type Int, parse, stringify } from "../text/json";
import { connect } from "./connect";
import { ApiError, Refusal } from "./errors";
import type { Draft } from "./message";
import { Requests } from "./requests";
import { literal, token } from "./subjects";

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

/** A stream's acknowledgement of a publish. */
export interface Ack {
  stream: string;
  seq: Int;
  /** The stream has stored nothing, because the message `seq` had the same `Nats-Msg-Id`. */
  duplicate?: boolean;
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
    const prefix = literal(inboxPrefix?.trim() || "_INBOX");
    return new Session(await connect(authenticator), name, prefix);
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
    const draft = jsonDraft(["$JS.API", call, ...names.map(token)].join("."), body);
    if (/\.(INFO|LIST)$/.test(call)) draft.headers.push(["Nats-Measures", "true"]);
    const [reply] = await this.requests.send(draft);
    return readReply(reply);
  }

  /** Publishes to a stream, and returns its acknowledgement. */
  async store(draft: Draft): Promise<Ack> {
    literal(draft.subject);
    const [reply] = await this.requests.send(draft, { accept: isAck });
    return readReply(reply);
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

interface Failure {
  error?: { code: number; err_code?: number; description: string };
}

/** The JSON object in a reply, if it has one. Any client may answer a request. */
function bodyOf<T>(reply: Draft, exact?: RegExp): (T & Failure) | undefined {
  try {
    const body = parse<T & Failure>(decode(reply.data), exact);
    return body instanceof Object ? body : undefined;
  } catch {
    return undefined;
  }
}

function isAck(reply: Draft): boolean {
  const body = bodyOf<Partial<Ack>>(reply);
  return Boolean(body?.stream || body?.error?.description);
}

/** Parses a JSON reply, and throws its error if it has one. */
export function readReply<T>(reply: Draft, exact?: RegExp): T {
  const body = bodyOf<T>(reply, exact);
  if (!body) throw new Error("The reply is not JSON. A client may have answered in place of the server.");
  if (!body.error) return body;
  const { code, err_code, description } = body.error;
  throw code === 403
    ? new Refusal(`The server refuses: ${description}`)
    : new ApiError(description, code, err_code);
}
