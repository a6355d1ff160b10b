// What keeps the checks of the status page and of the console independent of the scheduler.
import { once } from "node:events";
import net from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

export const DEADLINE_MS = 60_000;

/** Repeats `attempt` for as long as it throws errors that `isPassing`. */
export async function eventually(attempt, isPassing = () => true) {
  for (const end = Date.now() + DEADLINE_MS; ; await sleep(50)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > end || !isPassing(error)) throw error;
    }
  }
}

/** Node cannot bind without listening. An accepted connection keeps the port bound too, and lets a server listen on it. */
async function reservePort() {
  const listener = net.createServer().listen(0, "127.0.0.1");
  await once(listener, "listening");
  const { port } = listener.address();
  net.connect(port, "127.0.0.1").unref();
  const [holder] = await once(listener, "connection");
  holder.unref();
  listener.close();
  return port;
}

/** Ports that the kernel gives to nobody else, for servers that must know each other's, or keep theirs. */
export const reservePorts = (count) => Promise.all(Array.from({ length: count }, reservePort));
