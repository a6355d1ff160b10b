// A server process for the checks, a raw connection to it, and the runner of the scenarios.

import { mkdtemp, rm } from "node:fs/promises";
import { connect as connectSocket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { ServerProcess } from "./launcher.mjs";

const SCENARIO_MS = 40_000;
export const STEP_MS = 15_000;

/** Rejects when `promise` has not settled within `ms`. */
export async function within(ms, what, promise) {
  let timer;
  const limit = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`took too long: ${what}`)), ms);
  });
  try {
    return await Promise.race([promise, limit]);
  } finally {
    clearTimeout(timer);
  }
}

/** A server on a port of its own, which it keeps when it is started again. */
export class Server {
  port = -1;
  monitorPort = undefined;
  websocketScheme = undefined;
  websocketPort = undefined;
  #args;
  #process;

  constructor(...args) {
    this.#args = args;
  }

  /** Starts a server, runs `body` with it and ends it. */
  static async with(args, body) {
    const server = new Server(...args);
    try {
      await server.start();
      return await body(server);
    } finally {
      await server.kill();
    }
  }

  /** Starts the server and waits until it says that it is ready. */
  async start() {
    const args = ["-a", "127.0.0.1", ...this.#args, "-p", String(this.port)];
    this.#process = new ServerProcess(args);
    await this.#process.waitForLog("Server is ready");
    this.port = this.#process.port("Listening for client connections");
    this.monitorPort = this.#process.port("Starting http monitor");
    this.websocketPort = this.#process.port("Listening for websocket clients");
    this.websocketScheme = this.#process.log.match(/Listening for websocket clients on (\w+):/)?.[1];
  }

  /** Ends the server at once, as a crash would. */
  async kill() {
    await within(STEP_MS, "end of the server", this.#process?.stop("SIGKILL"));
  }

  /** Ends the server as an operator does. */
  async stop() {
    await within(STEP_MS, "end of the server", this.#process.stop("SIGTERM"));
  }

  /** Asks the server to leave gracefully. */
  lameDuck() {
    this.#process.signal("SIGUSR2");
  }

  /** Sends bytes over a plain socket and returns what comes back until the server closes. */
  raw(data) {
    const answer = new Promise((resolve, reject) => {
      const socket = connectSocket(this.port, "127.0.0.1", () => socket.write(data));
      const chunks = [];
      socket.on("data", (chunk) => chunks.push(chunk));
      socket.on("error", reject);
      socket.on("close", () => resolve(Buffer.concat(chunks).toString()));
    });
    return within(STEP_MS, "close of a raw connection", answer);
  }
}

/** Runs every scenario against one shared server and reports; returns the exit code. */
export async function runAll(language, scenarios) {
  let passed = 0;
  let failed = 0;
  // Some of them, for whoever looks into one.
  const only = new RegExp(process.env.CLIENT_CHECKS_ONLY ?? "");
  const store = await mkdtemp(join(tmpdir(), "client-checks-"));
  await Server.with(["-m", "-1", "-js", "-sd", store], async (server) => {
    for (const [name, scenario] of Object.entries(scenarios)) {
      if (!only.test(name)) continue;
      const began = performance.now();
      try {
        await within(SCENARIO_MS, name, scenario(server));
        passed += 1;
        console.log(`ok ${language} ${name} (${Math.round(performance.now() - began)} ms)`);
      } catch (error) {
        failed += 1;
        console.log(`not ok ${language} ${name}: ${error?.message}`);
        console.log(error?.stack);
      }
    }
  });
  await rm(store, { recursive: true, force: true });
  console.log(`${language}: ${passed} passed, ${failed} failed`);
  return failed ? 1 : 0;
}
