// Measures the figures of docs/console.md. It needs a release build and 1 GB of disk: CONSOLE_SCALE=1.
import { Server } from "./servers.mjs";

const CONSUMERS = 10_000;
const MESSAGES = 10_000_000;
const KEYS = 1_000_000;
const BATCH = 20_000;

/** Stores `count` messages, of which `make(n)` returns the subject and the payload. */
async function fill(app, count, make) {
  for (let n = 1; n <= count; n++) {
    if (n % BATCH === 0) await app.ask(...make(n));
    else app.publish(...make(n));
  }
}

export default {
  async "at scale, each view takes a page"({ user }) {
    const server = await new Server("large", "", "--console_port", "-1").start();
    const app = await server.connect();
    await app.stream("LONG", { subjects: ["long.*"] });
    await fill(app, MESSAGES, (n) => [n % 300_000 ? "long.common" : "long.rare", `{"n":${n}}`]);
    await app.stream("KV_many", { subjects: ["$KV.many.>"], max_msgs_per_subject: 5 });
    await fill(app, KEYS, (n) => [`$KV.many.g${n % 1000}.k${n}`, `value ${n}`]);
    for (let n = 0; n < CONSUMERS; n += 100) {
      const names = Array.from({ length: 100 }, (_, k) => `c${CONSUMERS + n + k}`);
      await Promise.all(names.map((name) => app.consumer("LONG", name)));
    }
    const since = (await app.api("STREAM.MSG.GET.LONG", { seq: MESSAGES / 2 })).message.time;

    const stream = "LONG";
    const bucket = "many";
    await user.open(server, "#/messaging");
    for (const [view, parameters, expected] of [
      ["", {}, /10,000[^]*furthest behind[^]*c10000/],
      ["streams", {}, /10,000,000/],
      ["stream", { stream }, /#10000000/],
      ["stream", { stream, from: 5_000_000 }, /#5000024/],
      ["stream", { stream, since }, /#(499|500)\d{4}/],
      ["stream", { stream, subject: "long.rare" }, /#9900000/],
      ["stream", { stream, q: "absent" }, /Search further/],
      ["stream", { stream, tab: "live-tail" }, /#10000000/],
      ["stream", { stream, tab: "consumers", offset: 9950 }, /c19999/],
      ["stream", { stream, tab: "consumers", q: "c1777" }, /c17779/],
      ["consumer", { stream, consumer: "c15000" }, /Next message[^]*#1\|/],
      ["message", { stream, sequence: 7 }, /1–50 of 10,000/],
      ["buckets", {}, /1,000,000/],
      ["bucket", { bucket }, /k999976/],
      ["bucket", { bucket, subject: "g7.>" }, /k999007/],
      ["bucket", { bucket, subject: "*.k7" }, /value 7/],
      ["bucket", { bucket, tab: "watch" }, /k1000000/],
      ["key", { bucket, key: "g7.k7" }, /History[^]*value 7/],
      ["stream", { stream: "KV_many", tab: "subjects", subject: ">" }, /1–50 of 1,000,000/],
    ]) {
      await user.go("messaging");
      await user.sees(/The same on the command line/);
      const began = Date.now();
      await user.go(view, parameters);
      await user.sees(expected);
      const took = Date.now() - began;
      const heap = (await user.page.metrics()).JSHeapUsedSize >> 20;
      const foot = await user.read(".foot span");
      console.log(`     ${took} ms, ${heap} MiB: ${view}?${new URLSearchParams(parameters)} ${foot}`);
    }
    await server.kill();
  },
};
