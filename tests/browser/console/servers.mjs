// Real servers for the checks of the console, and clients that see what it has done.
import { wsconnect } from "@nats-io/nats-core";
import { execFile } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import os from "node:os";
import path from "node:path";
import { promisify } from "node:util";
import { ServerProcess } from "../launcher.mjs";
import { DEADLINE_MS, eventually } from "../support.mjs";

export { eventually };

export const dir = mkdtempSync(path.join(os.tmpdir(), "console-"));

// The launcher has registered its handler earlier, so the servers are killed first.
process.on("exit", () => rmSync(dir, { recursive: true, maxRetries: 5 }));

export function file(name, contents) {
  writeFileSync(path.join(dir, name), contents);
  return path.join(dir, name);
}

export class Server {
  /** The program to run in place of NATS_SERVER_BIN. */
  program;

  constructor(name, config, ...flags) {
    const common = `server_name: ${name}, listen: "127.0.0.1:-1", jetstream { store_dir: "${dir}/${name}" }`;
    this.flags = ["-c", file(`${name}.conf`, `${common}\n${config}\n`), ...flags];
  }

  async start() {
    // The launcher takes the program from the environment.
    const usual = process.env.NATS_SERVER_BIN;
    process.env.NATS_SERVER_BIN = this.program ?? usual;
    this.process = new ServerProcess(this.flags);
    process.env.NATS_SERVER_BIN = usual;
    await this.process.waitForLog("Server is ready");
    this.port = this.process.port("client connections");
    this.websocket = this.process.port("websocket clients");
    if (process.env.CONSOLE_DEV && this.websocket)
      this.url ??= await (await import(process.env.CONSOLE_DEV)).serve(this.websocket);
    this.url ??= this.process.log.match(/The console is at (\S+)/)?.[1];
    return this;
  }

  async kill() {
    await this.process.stop("SIGKILL");
  }

  /** A client, with `api` for JetStream calls. Every user's password is "secret". */
  async connect(user, options) {
    const client = await wsconnect({
      servers: `ws://127.0.0.1:${this.websocket}`,
      user,
      pass: user && "secret",
      ...options,
    });
    // The reply to a creation can be here before this server knows of the new leader's subscriptions.
    const request = (subject, data, options) =>
      eventually(
        () => client.request(subject, data, { timeout: 20_000, ...options }),
        (error) => /no responders/.test(error.message),
      );
    client.ask = async (subject, body = "", options) => {
      const data = body.constructor === Object ? JSON.stringify(body) : body;
      const reply = (await request(subject, data, options)).json();
      if (reply.error) throw new Error(`${subject}: ${reply.error.description}`);
      return reply;
    };
    client.api = (call, body, options) => client.ask(`$JS.API.${call}`, body, options);
    client.stream = (name, config) => client.api(`STREAM.CREATE.${name}`, { name, ...config });
    client.consumer = (stream, name, config) =>
      client.api(`CONSUMER.CREATE.${stream}.${name}`, {
        stream_name: stream,
        config: { durable_name: name, ack_policy: "explicit", ...config },
      });
    client.next = (stream, name) =>
      request(`$JS.API.CONSUMER.MSG.NEXT.${stream}.${name}`, "", { noMux: true });
    /** Answers the next message of a consumer, and returns its payload. */
    client.answer = async (stream, name, text) => {
      const message = await client.next(stream, name);
      await request(message.reply, text);
      return message.string();
    };
    return client;
  }

  /** Runs a command line as a user would who pastes it, and returns what it prints. */
  async shell(command, user = "ann") {
    const env = {
      PATH: process.env.PATH,
      HOME: dir,
      NATS_URL: `127.0.0.1:${this.port}`,
      NATS_TIMEOUT: "20s",
      NATS_USER: user,
      NATS_PASSWORD: "secret",
    };
    const running = promisify(execFile)("bash", ["-c", command], { env, cwd: dir, timeout: DEADLINE_MS });
    running.child.stdin.end();
    return (await running).stdout;
  }
}
