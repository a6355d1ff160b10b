// The workloads on nats.js. application.go explains them, and clients.go what they print.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { Objm } from "@nats-io/obj";
import { Svcm } from "@nats-io/services";
import { connect } from "@nats-io/transport-node";

const INTERVAL = Number(process.env.SOAK_INTERVAL_MS);
const CONTENT = Buffer.from("0123456789".repeat(1000));

const say = (...words) => process.stdout.write(`${words.join(" ")}\n`);
const sayError = (workload, error) => say(workload, "error", JSON.stringify(String(error)));
const isConflict = (error) => error.code === 10071;

/** Repeats a step of the set-up until it succeeds. */
async function insist(attempt) {
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      console.error(error);
      await sleep(500);
    }
  }
}

function open(urls) {
  const servers = urls.split(",").map((url) => new URL(url));
  const login = servers[0].username ? { user: servers[0].username, pass: servers[0].password } : {};
  return insist(() => connect({ servers: servers.map((url) => url.host), maxReconnectAttempts: -1, ...login }));
}

async function repeat(workload, rests, operation) {
  for (let number = Number(process.env.SOAK_FIRST); ; ) {
    try {
      say(workload, "ok", (await operation(number)) ?? 0);
      number++;
      await sleep(INTERVAL * rests);
    } catch (error) {
      sayError(workload, error);
      await sleep(INTERVAL);
    }
  }
}

async function each(workload, items, handle) {
  try {
    for await (const item of items) handle(item);
  } catch (error) {
    sayError(workload, error);
  }
}

async function consume(workload, consumer, handle) {
  const messages = await consumer.consume();
  each(workload, messages, handle);
  each(workload, messages.status(), (status) => status.type === "heartbeats_missed" && say(workload, "heartbeat"));
  return messages;
}

async function work(workload, stream) {
  await consume(workload, await js.consumers.get(stream, "js"), (m) => {
    say(workload, "ok", m.string().trim(), m.info.deliveryCount);
    m.ack();
  });
}

const readers = {
  async ordered() {
    const consumer = await js.consumers.get("SOAK_EVENTS", { filter_subjects: ["soak.events.js"], deliver_policy: "last" });
    const reader = Date.now();
    return consume("ordered", consumer, (m) => say("ordered", "ok", m.string().trim(), reader));
  },
  async watcher() {
    const entries = await kv.watch({ key: "js" });
    const reader = Date.now();
    each("watcher", entries, (entry) => say("watcher", "ok", entry.revision, reader));
    return entries;
  },
};

async function publish(number) {
  await js.publish("soak.events.js", String(number).padEnd(1000), { msgID: `js${number}` });
  return number;
}

/** Returns false if the write met another revision than it expected. */
const unlessConflict = (write) => write.catch((error) => (isConflict(error) ? false : Promise.reject(error)));

async function lock() {
  const release = (previousSeq) => unlessConflict(kv.delete("lock", { previousSeq }));
  const revision = await unlessConflict(kv.create("lock", "js"));
  if (revision === false) {
    const entry = await kv.get("lock");
    if (entry?.string() === "js") await release(entry.revision);
  } else if ((await release(revision)) === false) {
    say("lock", "wrong", "the lock changed while it was held");
  }
}

async function putAndGetObject() {
  await objects.putBlob({ name: "js" }, CONTENT);
  const content = await objects.getBlob("constant");
  if (content === null) throw new Error("object not found");
  if (!CONTENT.equals(content)) say("objects", "wrong", "other content");
}

async function request(number) {
  const reply = await nc.request("soak.echo.js", String(number));
  if (reply.string() !== String(number)) say("service", "wrong", "the reply to another request");
}

// Some promises that the library keeps to itself reject during a fault.
process.on("unhandledRejection", (error) => console.error("unhandled:", error));

const nc = await open(process.env.SOAK_HOME);
const js = jetstream(nc);
const kv = await insist(() => new Kvm(js).open("SOAK"));
const objects = await insist(() => new Objm(js).open("SOAK"));
for (const url of process.env.SOAK_SERVERS.split(",")) {
  const service = await new Svcm(await open(url)).add({ name: "js", version: "1.0.0" });
  service.addGroup("soak.echo").addEndpoint("js", (error, m) => (error ? sayError("service", error) : m.respond(m.data)));
}
await insist(() => work("worker", "SOAK_EVENTS"));
await insist(() => work("idle-worker", "SOAK_JOBS"));
const reading = { ordered: await insist(readers.ordered), watcher: await insist(readers.watcher) };

repeat("publisher", 1, publish);
repeat("put", 1, () => kv.put("js", "value"));
repeat("lock", 4, lock);
repeat("objects", 10, () => Promise.race([putAndGetObject(), sleep(5000).then(() => Promise.reject(new Error("timeout")))]));
repeat("service", 1, request);
for await (const workload of createInterface({ input: process.stdin })) {
  reading[workload].stop();
  reading[workload] = await insist(readers[workload]);
}
process.exit();
