// Starts server processes for the checks that are written in JavaScript. The run scripts copy this file beside them.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

const DEADLINE_MS = 60_000;

/** A running `NATS_SERVER_BIN`. The process is killed when Node.js exits. */
export class ServerProcess {
  /** Everything that the server has logged. */
  log = "";
  #child;
  #closed;
  #hasEnded = false;

  constructor(args) {
    this.#child = spawn(process.env.NATS_SERVER_BIN, args, { stdio: ["ignore", "ignore", "pipe"] });
    this.#child.stderr.on("data", (chunk) => (this.log += chunk));
    this.#closed = once(this.#child, "close").then(() => (this.#hasEnded = true));
    running.add(this);
  }

  /** Waits until a complete line of the log contains `text`. Rejects with the log if the server ends first. */
  async waitForLog(text) {
    const deadline = Date.now() + DEADLINE_MS;
    while (!this.log.slice(0, this.log.lastIndexOf("\n") + 1).includes(text)) {
      if (this.#hasEnded || Date.now() > deadline) throw new Error(`no log line with "${text}" in:\n${this.log}`);
      await sleep(5);
    }
  }

  /** The port of the log line "`listener` on ADDRESS", or `undefined` if there is no such line. */
  port(listener) {
    const found = this.log.match(new RegExp(`${listener} on \\S*:(\\d+)`));
    return found ? Number(found[1]) : undefined;
  }

  signal(name) {
    this.#child.kill(name);
  }

  /** Sends a signal, and waits until the server has ended. */
  async stop(signal) {
    this.signal(signal);
    await this.#closed;
  }
}

const running = new Set();

process.on("SIGTERM", () => process.exit(1));
process.on("exit", () => running.forEach((server) => server.signal("SIGKILL")));
