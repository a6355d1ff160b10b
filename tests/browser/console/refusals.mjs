// A refusal names its cause at once, and lasts no longer than its cause.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { Server, eventually, file } from "./servers.mjs";

export default {
  async "refusal: a full server, a wrong creds file and a bad message are explained"({ user }) {
    const server = await new Server(
      "full",
      "max_connections: 2, max_payload: 1024",
      "--console_port",
      "-1",
    ).start();
    const clients = [await server.connect(), await server.connect()];
    await user.open(server, "#/messaging");
    await user.sees(/Cannot log in: maximum connections exceeded/i);
    await user.click("Creds file");
    await user.choose(file("wrong.creds", "a shopping list"));
    await user.click("Log in");
    await user.sees(/wrong.creds is not a creds file/);
    await Promise.all(clients.map((it) => it.close()));
    await user.click("None");
    await user.click("Log in");

    await user.fill({ Subject: "a", Payload: "x".repeat(2000) });
    await user.click("Publish");
    await user.sees(/The message is too large: the server accepts 1 KiB/);
    await user.fill({ Payload: "", Headers: "two words: x" });
    await user.click("Publish");
    await user.sees(/“two words” is not a valid header/);
    await user.page.goto("about:blank");
    await server.kill();
  },

  async "refusal: a permission works as soon as it is granted"({ user }) {
    const denials = ['subscribe { deny: "_INBOX.>" }', 'publish { deny: "news" }'];
    const users = `authorization { users: [{ user: new, password: secret, permissions { ${denials} } }, { user: ann, password: secret }] }`;
    const server = await new Server("granting", users, "--console_port", "-1").start();
    const reloads = () => server.process.log.split("Reloaded server configuration").length;
    async function grant(denial) {
      const before = reloads();
      file(
        "granting.conf",
        readFileSync(server.flags[1], "utf8").replace(denial, denial.replace(/".*"/, '"unused"')),
      );
      server.process.signal("SIGHUP");
      await eventually(() => assert.ok(reloads() > before));
    }
    const app = await server.connect("ann");
    const news = app.subscribe("news");
    await user.open(server, "#/streams");
    await user.logIn("new");
    await user.sees(/permission to subscribe to _INBOX/);
    await grant(denials[0]);
    await user.click("Try again");
    await user.sees(/No streams yet/);

    await user.go("messaging", { subject: "news" });
    await user.click("Publish");
    await user.sees(/permission to publish to news/);
    await grant(denials[1]);
    await user.click("Publish");
    await eventually(() => assert.equal(news.getReceived(), 1));
    await app.close();
    await user.page.goto("about:blank");
    await server.kill();
  },

  async "refusal: a login that cannot look first is not told that it has created a stream"({
    user,
    app,
    servers,
  }) {
    await app.stream("UNSEEN", {});
    await user.open(servers[0], "#/streams");
    await user.logIn("clerk");
    await user.click("New stream");
    await user.fill({ Name: "UNSEEN" });
    assert.match(await user.submit("Create"), /UNSEEN exists now.*may not check whether it existed before/);
    await app.api("STREAM.DELETE.UNSEEN");
  },
};
