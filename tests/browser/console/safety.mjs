// Logins, permissions, and hostile input.
import { headers, nkeys } from "@nats-io/nats-core";
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import http from "node:http";
import { Server, dir, eventually, file } from "./servers.mjs";
import { accessToken, jwt } from "./shop.mjs";

/** The status with which the server answers an upgrade from a page of `origin`. */
function upgrade(server, host, origin, path = "/") {
  const headers = {
    Host: host,
    Origin: origin,
    Upgrade: "websocket",
    Connection: "Upgrade",
    "Sec-WebSocket-Version": 13,
    "Sec-WebSocket-Key": btoa("0123456789abcdef"),
  };
  return new Promise((resolve) => {
    const answered = (response) => {
      resolve(response.statusCode);
      response.socket.destroy();
    };
    http.get({ host: "127.0.0.1", port: server.websocket, path, headers }, answered).on("upgrade", answered);
  });
}

export default {
  async "hostile names, headers and payloads stay text, also in a shell"({ user, app, servers }) {
    const name = "-<i&a=\"#?'%41$(id)`id`";
    const markup = "<img src=x onerror=alert(1)>'; touch owned; '{{Count}}\u202e";
    const own = headers();
    own.set("__proto__", "<script>alert(1)</script>");
    await app.stream(name, { subjects: ["odd.>"], description: markup });
    await app.consumer(name, "__proto__");
    await app.ask(`odd.<b>${"w".repeat(300)}`, markup, { headers: own });
    await app.ask("odd.deep", "[".repeat(3000) + "]".repeat(3000));
    await user.go("streams");
    await user.click(name);
    await user.click("#1");
    await user.sees(
      /<img src=x onerror=alert\(1\)>.*\\u202e[^]*__proto__\s+<script>[^]*__proto__\|Not delivered/,
    );
    assert.equal(await user.page.$("main :is(img, script, i)"), null);
    await user.inspect("hostile");
    await user.click("Publish again");
    await servers[0].shell(await user.command());
    const { message } = await app.api(`STREAM.MSG.GET.${name}`, { seq: 3 });
    assert.equal(Buffer.from(message.data, "base64").toString(), markup);
    assert.ok(!existsSync(`${dir}/owned`));

    await user.go("message", { stream: name, sequence: 2 });
    await user.sees(/^\[\n {2}\[/, "pre");
    await user.go("stream", { stream: "A 0\r\n\r\nPUB $JS.API.STREAM.DELETE.ORDERS" });
    await user.sees(/is not a valid name/);
    await user.go("stream", { stream: name });
    await user.click("Delete");
    await servers[0].shell((await user.command()).replace(" rm ", " rm -f "));
    await assert.rejects(app.api(`STREAM.INFO.${name}`), /not found/);
  },

  async "numbers beyond 2^53 stay exact"({ user, app }) {
    const big = "9007199254740993";
    await app.api("STREAM.CREATE.BIG", `{"name":"BIG","first_seq":${big},"max_msgs":${big}}`);
    await app.ask("BIG", `{"id":${big}}`);
    await user.go("stream", { stream: "BIG" });
    await user.click("Edit");
    await user.fill({ Description: "large" });
    await user.click("JSON");
    await user.submit("Save");
    assert.match(
      (await app.request("$JS.API.STREAM.INFO.BIG", "", { timeout: 10_000 })).string(),
      new RegExp(`"large".*"max_msgs":${big}`),
    );
    await user.click(`#${big}`);
    await user.sees(new RegExp(`"id": ${big}`));
    await user.click("Delete");
    await user.submit("Delete", "BIG");
    await user.sees(/The stream is empty/);
  },

  async "the keyboard is enough, and a link outlasts the login, which is stored nowhere"({ user, servers }) {
    const { keyboard } = user.page;
    async function tabTo(selector) {
      for (let n = 0; !(await user.page.$(`${selector}:focus`)); n++) {
        assert.ok(n < 20, selector);
        await keyboard.press("Tab");
      }
    }
    await user.open(servers[0], "#/stream?stream=ORDERS");
    await user.sees(/Log in/);
    await user.inspect("login");
    await tabTo("input");
    await keyboard.type("ann");
    await tabTo("[type=password]");
    await keyboard.type("secre\n");
    await user.sees(/The server refused this login/);
    await keyboard.type("t\n");
    await user.sees(/Purge/);
    await tabTo("button.danger");
    await keyboard.press("Enter");
    await user.page.waitForSelector("dialog input:focus");
    await keyboard.press("Escape");
    await user.sees(/^Purge$/, ":focus");
    assert.deepEqual(
      await user.page.evaluate(async () => [
        localStorage.length,
        sessionStorage.length,
        document.cookie,
        await indexedDB.databases(),
        location.search,
      ]),
      [0, 0, "", [], ""],
    );
  },

  async "a restricted user gets what it may have, and is told what it lacks"({ user, servers }) {
    await user.open(servers[0], "#/streams");
    await user.logIn("intern");
    await user.sees(/permission to subscribe to _INBOX\.>.*inbox prefix/);
    await user.click("Log out");
    await user.logIn("intern", "_intern");
    await user.sees(/permission to publish to \$JS.API.STREAM.NAMES/);
    await user.inspect("refused");
    await user.fill({ "Stream to open": "ORDERS" });
    await user.click("Open");
    await user.sees(/permission to subscribe to >/);
    await user.fill({ Subject: "orders.eu" });
    await user.click("Search");
    await user.click("#42");
    await user.sees(/"order": 1042/);
    await user.click("Delete");
    await user.fill({ "Type ORDERS to confirm": "ORDERS" });
    await user.click("Delete");
    await user.sees(/permission to publish to \$JS.API.STREAM.MSG.DELETE.ORDERS/);
    await user.go("messaging", { subject: 'a"b' });
    await user.click("Publish");
    await user.sees(/permission to publish to a"b/);
    await user.go("messaging", { tab: "subscribe", subject: "orders.us" });
    await user.click("Subscribe");
    await user.sees(/permission to subscribe to orders.us/);
  },

  async "an OIDC token logs in"({ user }) {
    await user.go("streams");
    await user.click("Log out");
    await user.click("Token");
    await user.fill({ Token: accessToken() });
    await user.click("Log in");
    await user.sees(/token · SHOP[^]*ORDERS/);
  },

  async "in operator mode a creds file logs in, and its seed is not sent"({ user }) {
    const [operator, system, account, person] = [
      nkeys.createOperator(),
      nkeys.createAccount(),
      nkeys.createAccount(),
      nkeys.createUser(),
    ];
    const issue = (issuer, subject, name, nats) =>
      jwt(
        { typ: "JWT", alg: "ed25519-nkey" },
        {
          iss: issuer.getPublicKey(),
          sub: subject.getPublicKey(),
          name,
          iat: 1,
          nats: { version: 2, ...nats },
        },
        (bytes) => issuer.sign(bytes),
      );
    const free = { subs: -1, data: -1, payload: -1 };
    const limits = {
      ...free,
      conn: -1,
      tiered_limits: { R1: { disk_storage: 1 << 20, streams: 3, consumer: -1 } },
    };
    const config = `
      operator: "${issue(operator, operator, "op", { type: "operator" })}"
      system_account: ${system.getPublicKey()}
      resolver: MEMORY
      resolver_preload {
        ${system.getPublicKey()}: "${issue(operator, system, "SYS", { type: "account", limits: free })}"
        ${account.getPublicKey()}: "${issue(operator, account, "acme", { type: "account", limits })}"
      }`;
    const server = await new Server("operated", config, "--console_port", "-1").start();
    const seed = Buffer.from(person.getSeed()).toString();
    const block = (title, text) => `-----BEGIN ${title}-----\n${text}\n------END ${title}------\n\n`;
    const creds =
      block("NATS USER JWT", issue(account, person, "pat", { type: "user", ...free })) +
      block("USER NKEY SEED", seed);

    await user.open(server);
    let sent = "";
    const devtools = await user.page.createCDPSession();
    devtools.on("Network.webSocketFrameSent", ({ response }) => (sent += atob(response.payloadData)));
    await devtools.send("Network.enable");
    await user.click("Creds file");
    await user.choose(file("pat.creds", creds));
    await user.click("Log in");
    await user.sees(/Stored in files R1\s+0 B\s+of 1 MiB/);
    await user.click("Streams");
    await user.click("New stream");
    await user.fill({ Name: "FIRST" });
    await user.submit("Create");
    assert.ok(sent.includes('"sig":') && !sent.includes(seed));
    await devtools.detach();
    await server.kill();
  },

  async "--console admits only its own page, and without it there is none"({ user }) {
    const server = await new Server("local", "", "--console_port", "-1").start();
    await user.open(server);
    await user.sees(/anonymous[^]*no problem[^]*No consumers yet/);
    await user.inspect("first-start");
    const at = (host) => `${host}:${server.websocket}`;
    assert.equal(await upgrade(server, at("localhost"), `http://${at("localhost")}`), 101);
    assert.equal(await upgrade(server, at("localhost"), "http://localhost:1"), 403);
    assert.equal(await upgrade(server, at("rebound.example"), `http://${at("rebound.example")}`), 403);
    assert.equal(await upgrade(server, at("localhost"), "", "/leafnode"), 404);
    server.process.signal("SIGHUP");
    await server.process.waitForLog("Reloaded server configuration");
    const policy = (await fetch(server.url)).headers.get("Content-Security-Policy");
    assert.match(policy, /^default-src 'none'.*frame-ancestors 'none'/);
    assert.doesNotMatch(policy, /unsafe|\*/);
    assert.match(await (await fetch(`${server.url}/licenses.txt`)).text(), /===== preact/);

    const plain = await new Server("plain", 'websocket { listen: "127.0.0.1:-1", no_tls: true }').start();
    assert.equal((await fetch(`http://127.0.0.1:${plain.websocket}/console`)).status, 400);
    await Promise.all([server.kill(), plain.kill()]);
  },
};
