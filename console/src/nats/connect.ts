// Opens a connection to the server that the page came from, or says why the server has refused it.
import { type Authenticator, type NatsConnection, wsconnect } from "@nats-io/nats-core";
import { decode } from "../text/bytes";
import { asError } from "./errors";

const ADDRESS = location.origin.replace(/^http/, "ws") + location.pathname;

export async function connect(authenticator?: Authenticator): Promise<NatsConnection> {
  // If the server closes the socket right after its greeting, the client library overlooks the server's
  // error and waits for its own timeout. So the console watches the socket until the login is complete.
  const loggingIn = new AbortController();
  const { signal } = loggingIn;
  const { promise: refusal, reject } = Promise.withResolvers<never>();
  async function wsFactory() {
    const socket = new WebSocket(ADDRESS);
    const read = ({ data }: MessageEvent<ArrayBuffer>) => {
      const reason = decode(new Uint8Array(data)).match(/^-ERR '(.*)'/m)?.[1];
      if (reason) reject(new Error(reason));
    };
    socket.addEventListener("message", read, { signal });
    socket.addEventListener("close", () => reject(new Error()), { signal });
    return { socket, encrypted: location.protocol === "https:" };
  }

  const connecting = wsconnect({
    name: "NATS console",
    authenticator,
    servers: ADDRESS,
    wsFactory,
    // The content policy allows no other server.
    ignoreClusterUpdates: true,
    maxReconnectAttempts: -1,
    reconnectTimeWait: 1000,
    pingInterval: 10_000,
  });
  try {
    const connection = await Promise.race([refusal, connecting]);
    // The INFO that names the account follows the first PONG.
    await Promise.race([refusal, connection.flush()]);
    return connection;
  } catch (error) {
    void Promise.allSettled([connecting.then((connection) => connection.close())]);
    throw new Error(explain(asError(error).message), { cause: error });
  } finally {
    loggingIn.abort();
  }
}

function explain(reason: string): string {
  if (/authorization violation/i.test(reason))
    return "The server refused this login. Check the credentials, and that the user may connect over WebSocket.";
  if (reason === "timeout") return "Cannot log in: the server does not answer.";
  return `Cannot log in: ${reason || "the server is down, or does not allow this page's origin"}.`;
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
