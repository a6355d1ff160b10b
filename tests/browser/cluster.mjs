// The status page of a cluster of three servers: on a follower, and then with one server down.
import net from "node:net";
import path from "node:path";
import { DEADLINE_MS, eventually, reservePorts } from "./support.mjs";

const NAMES = ["s0", "s1", "s2"];
// Valid as the name of a stream, and trouble in markup and in an address.
const ODD = "<i&a=\"#?'%41";
const MANY = 60;

// Sends `before` and a request on a new connection, and repeats both until the reply is no error.
async function request(port, subject, body, before = "") {
  const text = JSON.stringify(body);
  let reply;
  for (const deadline = Date.now() + DEADLINE_MS; Date.now() < deadline; ) {
    reply = await new Promise((resolve) => {
      const socket = net.connect(port, "127.0.0.1").setTimeout(20_000, () => socket.destroy());
      let input = "";
      socket.on("data", (chunk) => /MSG .*\r\n.*\r\n/.test((input += chunk)) && socket.destroy());
      socket.on("close", () => resolve(JSON.parse(input.match(/MSG .*\r\n(.*)\r\n/)?.[1] ?? "null")));
      socket.write(`CONNECT {"verbose":false}\r\nSUB inbox 1\r\n${before}PUB ${subject} inbox ${text.length}\r\n${text}\r\n`);
    });
    if (reply && !reply.error) return reply;
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
  throw new Error(`${subject}: ${JSON.stringify(reply)}`);
}

export async function checkCluster({ check, ensure, start, browser, dir }) {
  const ports = await reservePorts(NAMES.length);
  const routes = JSON.stringify(ports.map((port) => `nats://127.0.0.1:${port}`));
  const servers = await Promise.all(NAMES.map((name, n) => start(`
    server_name: ${name}, server_tags: [${name}]
    jetstream { store_dir: "${path.join(dir, name)}" }
    cluster { name: east, listen: "127.0.0.1:${ports[n]}", routes: ${routes} }
    leafnodes { listen: "127.0.0.1:-1" }`)));
  const leaf = await start(`server_name: edge, leafnodes { remotes: [{ url: "nats://127.0.0.1:${servers[0].leafnodes}" }] }`);
  const api = (call, body) => request(servers[0].clients, `$JS.API.${call}`, body);
  const consumer = (stream, name) => api(`CONSUMER.CREATE.${stream}.${name}`, { stream_name: stream, config: { durable_name: name } });

  const page = await browser.newPage();
  page.setDefaultTimeout(DEADLINE_MS);
  const errors = [];
  page.on("pageerror", (error) => errors.push(String(error)));
  // The texts of the matching elements, one a line; those of a table's cells are joined by "|".
  const read = (selector) => page.$$eval(selector, (all) =>
    all.map((node) => (node.cells ? [...node.cells].map((cell) => cell.textContent).join("|") : node.textContent)).join("\n"));
  const shows = (selector, pattern) => eventually(async () => {
    const text = await read(selector);
    ensure(pattern.test(text), `${selector} is not ${pattern}:\n${text}`);
  });
  const click = (selector, text) =>
    eventually(() => page.$$eval(selector, (all, text) => all.find((a) => a.textContent === text && a.isConnected).click(), text));
  let origin;
  let lost;

  await check("a follower shows the leader's backlog, and the streams of other servers", async () => {
    for (const { monitor } of servers) {
      await eventually(async () => ensure((await fetch(`http://127.0.0.1:${monitor}/healthz`)).ok, "not ready"));
    }
    await api("STREAM.CREATE.ORDERS", { name: "ORDERS", subjects: ["orders"], num_replicas: 3 });
    const { cluster } = await consumer("ORDERS", "billing");
    const viewed = NAMES.findIndex((name) => name !== cluster.leader);
    lost = NAMES.findLastIndex((_, n) => n !== viewed);
    await api(`STREAM.CREATE.${ODD}`, { name: ODD, subjects: ["odd"], placement: { tags: [NAMES[lost]] } });
    for (let n = 0; n < MANY; n++) await consumer(ODD, `c${String(n).padStart(2, "0")}`);
    await request(servers[0].clients, "orders", 1, "PUB orders 1\r\n1\r\n".repeat(4_999));
    origin = `http://127.0.0.1:${servers[viewed].monitor}`;
    await page.goto(origin);
    await shows("#consumers tbody tr", /^billing\|ORDERS\|Stalled.*\|s\d\|5,000\|/);
    await shows("#streams tbody tr", new RegExp(`^<i&a=.*\\|OK\\|${NAMES[lost]}\\|0\\|.*\\|${MANY}$`, "m"));
    await shows("#servers tbody tr", /^(s\dRust \d.*\|OK\|.*\|[\d.]+ [MGT]iB\|[\d.]+ m?s\n?){3}$/);
    await shows("#links tbody tr", /^edge.*\|leafnode\|OK\|s0\|/);
    await shows("#state", /^Healthy$/);
  });

  await check("lists are sorted, paged and searched", async () => {
    const names = "#consumers tbody td:first-child";
    await page.goto(`${origin}/#/consumers`);
    await shows("#consumers .head", /1\u201350 of 61/);
    await click("#consumers th a", "Consumer");
    await shows("th[aria-sort=ascending]", /^Consumer$/);
    await shows(names, /^billing\nc00\n/);
    await click("#consumers th a", "Consumer");
    await shows(names, /^c59\nc58\n/);
    await click("#consumers .head a", "Next");
    await shows(names, /^c09\n[^]*\nbilling$/);
    await page.type("#search", "C07");
    await shows(names, /^c07$/);
    await page.reload();
    await shows(names, /^c07$/);
  });

  await check("each consumer, stream and server has a view that its address opens again", async () => {
    await click("#consumers td a", "c07");
    await shows("#title", /^Consumerc07OK$/);
    await click("#facts a", ODD);
    await shows("#title", /^Stream/);
    await page.reload();
    await shows("#facts", /Subjectsodd/);
    ensure((await read("#title h2")) === ODD, await read("#title h2"));
    await click("#replicas a", NAMES[lost]);
    await shows("#title", new RegExp(`^Server${NAMES[lost]}OK$`));
    await shows("#free-disk b", /^[\d.]+ [MGT]iB$/);
    await page.goto(`${origin}/#/stream?account=%24G&stream=NONE`);
    await shows("#missing", /no such stream/);
  });

  await check("a mirror without its origin is a problem that leads to the mirror's view", async () => {
    await api("STREAM.CREATE.COPY", { name: "COPY", mirror: { name: "GONE" } });
    await page.goto(`${origin}/#/`);
    await shows("#problems li", /^Origin is unreachableCOPY.*stream not found.*Runbook$/);
    const section = await page.$eval("#problems a[target]", (link) => link.href);
    ensure(section === `${origin}/runbook#origin_unreachable`, section);
    ensure((await (await fetch(section)).text()).includes('<h2 id="origin_unreachable">'), "the runbook lacks the section");
    await shows("#state", /^Degraded$/);
    await shows("#streams tbody tr", /^COPYmirror of GONE\|\$G\|DegradedOrigin is unreachable\|/);
    await click("#problems a", "COPY");
    await shows("#origins tbody tr", /^GONE\|never\|unknown$/);
    await api("STREAM.DELETE.COPY", {});
  });

  await check("with one server down the page says what is lost, and has no figures for it", async () => {
    await page.goto(`${origin}/#/`);
    servers[lost].server.signal("SIGKILL");
    await shows("#problems li", /^Server is offlines\d.*Affected: <i&a=.* \(unavailable\), ORDERS.*$/);
    await shows("#state", /^Critical$/);
    await shows("#servers tbody tr", new RegExp(`^${NAMES[lost]}\\|Unavailablecannot be reached(\\|unknown){8}$`, "m"));
    await shows("#streams tbody tr", /^<i&a=.*\|Unavailableno leader; s\d offline\|s\d(\|unknown){4}\nORDERS\|\$G\|Degradeds\d offline\|s0s1s2\|5,000\|/);
    await shows("#total-servers b", /^2 of 3$/);
    await shows("#total-stored", /at least 5,000 messages/);
    ensure(errors.length === 0, errors.join("\n"));
  });

  await page.close();
  await Promise.all([leaf, ...servers].map(({ server }) => server.stop("SIGKILL")));
}
