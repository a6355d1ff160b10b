import assert from "node:assert/strict";
import { eventually } from "./servers.mjs";

export default {
  async "the overview has limits, problems, rates and backlogs"({ user, app }) {
    const traffic = setInterval(() => app.publish("ticks"), 10).unref();
    await user.go("");
    await user.sees(/Stored in files\s+[\d.]+ .iB\s+of 64 MiB/);
    await user.sees(/\d\d[\d.]*\/s in/);
    await user.sees(/118 waiting\s*2 unacknowledged/);
    await user.sees(/shipping-eu/, ".problems");
    const section = await user.page.$eval('[data-kind="ack_pending_full"] a[target]', (link) => link.href);
    assert.equal(section, `${user.url}/runbook#ack_pending_full`);
    assert.match(await (await fetch(section)).text(), /<h2 id="ack_pending_full">/);
    await user.inspect("overview");
    clearInterval(traffic);
  },

  async "publish, request, services and connections"({ user, app }) {
    const seen = [];
    app.subscribe("prices.quote", {
      callback: (_, msg) => {
        seen.push(`${msg.headers?.get("Lang")} ${msg.string()}`);
        msg.respond('{"price":4.20}');
      },
    });
    const stats = JSON.stringify({
      name: "prices",
      version: "1.4.0",
      endpoints: [
        {
          subject: "prices.quote",
          num_requests: 700,
          num_errors: 1,
          processing_time: 14e8,
          last_error: "unknown article",
        },
      ],
    });
    for (const reply of [stats, stats, "null"])
      app.subscribe("$SRV.STATS", { callback: (_, msg) => msg.respond(reply) });
    await app.flush();
    await user.go("services");
    await user.sees(
      /1 instance sent figures that cannot be read[^]*prices 1.4.0\|prices.quote\|2\|1,400\|2.00 ms\|2\|/,
    );
    await user.inspect("services");
    await user.click("prices.quote");
    await user.click("Send request");
    await user.sees(/"price": 4.20/);
    await user.inspect("request");
    await user.fill({ Subject: "nobody" });
    await user.click("Send request");
    await user.sees(/Nothing answers on nobody/);

    await user.click("Publish");
    await user.fill({ Subject: "prices.quote", Payload: "tea", Headers: "Lang: en" });
    await user.click("Publish");
    await user.sees(/Published 3 B/);
    await eventually(() => assert.equal(seen.at(-1), "en tea"));
    await user.click("Connections");
    await user.sees(/shop-backend.*\|ann.*\|nats-1\|/);
  },

  async "a subscription to a busy subject is bounded, and says that it skipped"({ user, app }) {
    const arrives = (text) =>
      eventually(async () => {
        app.publish("busy.mark", text);
        assert.ok((await user.read("td.payload")).includes(text));
      });
    await user.go("messaging", { tab: "subscribe", subject: "busy.>" });
    await user.click("Subscribe");
    await arrives("before");
    assert.doesNotMatch(await user.read(), /Skipped/);
    for (let n = 0; n < 20_000; n++) app.publish("busy.flood", String(n));
    await user.sees(/Skipped what was published during/);
    await arrives("after");
    await user.click("Stop");
    await user.sees(/ (\d,)?\d{3} received/);
    assert.equal((await user.read("td.payload")).split("\n").length, 100);
    await user.inspect("subscribe");
  },

  async "a trace is drawn through servers and accounts, and delivers nothing"({ user, servers }) {
    const auditor = await servers[2].connect("auditor", { name: "audit-log" });
    const subscription = auditor.subscribe("shop.orders.>");
    await auditor.flush();
    await user.go("messaging", { tab: "trace", subject: "orders.eu" });
    await eventually(async () => {
      await user.click("Trace");
      await user.sees(/^nats-0\s+orders.eu in account SHOP/, ".path");
      assert.match(
        await user.read(".path"),
        /Route to nats-2[^]*Export to account AUDIT as shop.orders.eu[^]*Client audit-log/,
      );
      assert.match(await user.read(".path"), /Stream ORDERS/);
    });
    await user.inspect("trace");
    assert.equal(subscription.getReceived(), 0);
    await auditor.close();
  },
};
