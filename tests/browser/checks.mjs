// What needs a real browser: clients over WebSocket, and the status page. That one shows live
// figures, fits a phone, and asks nobody but the server it comes from.
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import net from "node:net";
import os from "node:os";
import path from "node:path";
import puppeteer from "puppeteer-core";
import { checkCluster } from "./cluster.mjs";
import { ServerProcess } from "./launcher.mjs";
import { DEADLINE_MS, eventually } from "./support.mjs";
import { checkWebSocket } from "./websocket.mjs";

const dir = mkdtempSync(path.join(os.tmpdir(), "status-page-"));
let passed = 0;
let failed = 0;
let started = 0;

async function check(name, test) {
  try {
    await test();
    passed += 1;
    console.log(`ok   ${name}`);
  } catch (error) {
    failed += 1;
    console.log(`FAIL ${name}: ${error.stack ?? error}`);
  }
}

function ensure(holds, what) {
  if (!holds) throw new Error(what);
}

// The server, and the ports that its log names.
async function start(config) {
  const file = path.join(dir, `server-${started++}.conf`);
  writeFileSync(file, `listen: "127.0.0.1:-1"\nhttp: "127.0.0.1:-1"\n${config}\n`);
  const server = new ServerProcess(["-c", file]);
  // As in the Go server, the line of the leafnode port comes after that of readiness.
  await server.waitForLog(/leafnodes \{ listen/.test(config) ? "Listening for leafnode connections" : "Server is ready");
  return {
    server,
    clients: server.port("Listening for client connections"),
    monitor: server.port("Starting http monitor"),
    leafnodes: server.port("Listening for leafnode connections"),
    websocket: server.port("Listening for websocket clients"),
  };
}

// A client that publishes much, and a stream with a consumer that nobody reads from.
function publisher(port) {
  const socket = net.connect(port, "127.0.0.1");
  socket.on("data", () => {});
  socket.write('CONNECT {"verbose":false,"name":"busy <b>client</b>"}\r\nSUB foo 1\r\n');
  const request = (subject, body) => socket.write(`PUB $JS.API.${subject} inbox ${body.length}\r\n${body}\r\n`);
  request("STREAM.CREATE.S", '{"name":"S","subjects":["stored"]}');
  request("CONSUMER.CREATE.S.late", '{"stream_name":"S","config":{"durable_name":"late","ack_policy":"explicit"}}');
  const messages = "PUB foo 5\r\nhello\r\n".repeat(100) + "PUB stored 5\r\nhello\r\n";
  const timer = setInterval(() => socket.write(messages), 50);
  return () => {
    clearInterval(timer);
    socket.destroy();
  };
}

const { server, clients, monitor } = await start(
  `http_base_path: /nats\njetstream { store_dir: "${path.join(dir, "js")}" }`,
);
const stop = publisher(clients);
const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM_BIN,
  // The checks run as root in CI, where Chromium has no sandbox.
  args: ["--no-sandbox"],
  acceptInsecureCerts: true,
  timeout: 120_000,
});
const origin = `http://127.0.0.1:${monitor}`;
const page = await browser.newPage();
page.setDefaultTimeout(DEADLINE_MS);
const errors = [];
const elsewhere = [];
page.on("pageerror", (error) => errors.push(String(error)));
page.on("console", (line) => line.type() === "error" && errors.push(line.text()));
page.on("request", (request) => {
  if (!request.url().startsWith(`${origin}/nats`) && !request.url().endsWith("/favicon.ico")) {
    elsewhere.push(request.url());
  }
});
const text = (selector) => page.$eval(selector, (element) => element.textContent);
const firstRow = (id) => page.$$eval(`#${id} tbody tr:first-child td`, (all) => all.map((cell) => cell.textContent));

await check("the page shows live figures", async () => {
  await page.goto(`${origin}/nats`);
  await page.waitForFunction(() => document.getElementById("state").textContent === "Healthy");
  ensure((await text("#name")) === "NATS server", "no id for a name");
  await eventually(async () => {
    const [, , connections, , , , memory] = await firstRow("servers");
    ensure(connections === "1", "one connection");
    ensure(/\d/.test(memory), "memory");
  });
  await page.waitForFunction(() => /[1-9].*\/s/.test(document.querySelector("#in b").textContent));
});

await check("who causes the load is seen, with a name that is shown as text", () => eventually(async () => {
  const [name, , share, publishes, receives] = await firstRow("clients");
  ensure(name.startsWith("busy <b>client</b>") && share === "100 %", `${name}: ${share}`);
  ensure([publishes, receives].every((rate) => /^[1-9][\d.]*k?\/s/.test(rate)), `${publishes}, ${receives}`);
}));

await check("the consumer that is behind is seen, and why", () => eventually(async () => {
  ensure(/no client asks for messages/.test(await text("#consumers")), "the reason");
  const consumer = (await firstRow("consumers")).join("|");
  ensure(/^late\|S\|Stalled.*\|[1-9][\d,]*\|0\|0\|0\/s$/.test(consumer), consumer);
  const stream = (await firstRow("streams")).join("|");
  ensure(/^S\|\$G\|OK\|[1-9].*\|1$/.test(stream), stream);
  ensure(/[1-9]/.test(await text("#total-stored b")), "what is stored");
}));

await check("a page that is opened later has a past to show", async () => {
  const later = await browser.newPage();
  try {
    await later.goto(`${origin}/nats`);
    // A fast machine comes here before the server has a second point to tell of.
    await later.waitForFunction(() => {
      const heights = (id) => {
        const points = document.querySelector(`polyline.${id}`)?.getAttribute("points") ?? "";
        return points.split(" ").map((point) => parseFloat(point.split(",")[1]));
      };
      const [highIn, highOut] = ["in", "out"].map((id) => Math.min(...heights(id)));
      // Both lines have one scale: the one with more reaches the top, the other does not.
      return heights("in").length >= 2 && Math.min(highIn, highOut) === 2 && highIn !== highOut;
    }, { timeout: DEADLINE_MS });
  } finally {
    // Left open it would keep the first page in the background, where nothing is drawn.
    await later.close();
  }
});

await check("links lead to the documents", async () => {
  const links = await page.$$eval(".links a", (all) => all.map((a) => a.href));
  ensure(links.length === 13, `${links.length} links`);
  for (const link of links) {
    const { status } = await fetch(link);
    ensure(status === 200 || link.endsWith("/raftz"), `${link}: ${status}`);
  }
});

await check("the page fits a phone", async () => {
  await page.setViewport({ width: 360, height: 740, isMobile: true, hasTouch: true });
  await page.waitForSelector("#in b");
  const wide = await page.evaluate(() => document.documentElement.scrollWidth);
  ensure(wide <= 360, `${wide} pixels`);
  // In one step: an element that the page has replaced meanwhile has no style.
  const size = await page.evaluate(() => parseFloat(getComputedStyle(document.querySelector("#in b")).fontSize));
  ensure(size >= 14, `${size} pixels high`);
});

await check("nothing failed, and nobody else was asked", async () => {
  const real = errors.filter((error) => !error.includes("favicon"));
  ensure(elsewhere.length === 0, elsewhere.join("\n"));
  ensure(real.filter((error) => !error.includes("404")).length === 0, real.join("\n"));
});

await check("a server that stops is told of", async () => {
  stop();
  server.signal("SIGTERM");
  await page.waitForFunction(() => document.querySelector("#state.bad") && document.querySelector("#view.stale"));
});

await checkCluster({ check, ensure, start, browser, dir });
await checkWebSocket({ check, ensure, start, browser, dir });

await browser.close();
server.signal("SIGTERM");
rmSync(dir, { recursive: true });
console.log(`${passed} passed, ${failed} failed`);
process.exit(failed === 0 ? 0 : 1);
