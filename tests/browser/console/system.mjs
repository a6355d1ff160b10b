import assert from "node:assert/strict";
import { eventually } from "./servers.mjs";

async function addAdmin(user) {
  await user.go("streams");
  await user.click("Add login");
  await user.logIn("admin");
}

export default {
  async "a balancing plan is shown, started, followed and stopped"({ user, servers }) {
    const auditor = await servers[1].connect("auditor");
    // The moves must outlast the steps up to "Stop", also with a slow browser.
    const names = Array.from({ length: 60 }, (_, n) => `LOG${n}`);
    for (const name of names) {
      const { config } = await auditor.stream(name, { placement: { tags: ["n2"] } });
      await auditor.api(`STREAM.UPDATE.${name}`, { ...config, placement: undefined });
    }
    await auditor.close();
    await addAdmin(user);
    await user.click("Balancing");
    await user.sees(/nats-2 → nats-\d\|planned/);
    await user.inspect("balance");
    await user.click("Start balancing");
    await user.submit("Start");
    await user.sees(/moves done/);
    await user.inspect("balance-progress");
    await user.sees(/[1-9]\d* of \d+ moves done/);
    await user.click("Stop balancing");
    await user.submit("Stop");
    await user.sees(/nats-2 → nats-\d\|planned/);
  },

  async "the system user sees the cluster and accounts, disconnects a client, and has the leader step down"({
    user,
    servers,
  }) {
    const victim = await servers[2].connect("auditor", { name: "runaway", reconnect: false });
    await addAdmin(user);
    await user.sees(/3 of 3/);
    await user.sees(/shipping-eu/, ".problems");
    await user.inspect("cluster");
    await user.click("nats-2");
    await user.sees(/Server\s+nats-2/, "#title");

    await user.click("Accounts");
    await user.sees(/AUDIT\|1\|/);
    await user.inspect("accounts");
    await user.click("Clients", "AUDIT");
    await user.sees(/^runaway.*$/, "tbody tr");
    await user.inspect("connections");
    await user.click("Disconnect");
    await user.submit("Disconnect", "runaway");
    await eventually(() => assert.ok(victim.isClosed()));

    await user.click("Cluster");
    const metaLeader = async () =>
      (await user.read("#servers td:first-child")).match(/^[^]*nats-(\d)[^]*meta leader/)[1];
    const before = await eventually(metaLeader);
    await user.click("Step down");
    await user.submit("Step down");
    await eventually(async () => assert.notEqual(await metaLeader(), before));
    await user.page.select("header select", "0");
    await user.sees(/Consumers furthest behind/);
  },

  async "when its server is killed it marks figures as stale, refuses changes, and reconnects"({
    user,
    app,
    servers,
  }) {
    await user.go("stream", { stream: "ORDERS" });
    await user.sees(/#60/);
    await user.sees(/Purge/);
    await servers[0].kill();
    await user.sees(/Reconnecting[^]*what you see is stale/);
    await user.sees(/#60/, ".stale table");
    await user.inspect("stale");
    await user.click("Purge");
    await user.fill({ "Type ORDERS to confirm": "ORDERS" });
    await user.click("Purge");
    await user.sees(/no connection/, "dialog");
    await user.click("Cancel");

    await eventually(() => app.ask("orders.eu", "meanwhile", { timeout: 1000 }));
    await servers[0].start();
    await user.sees(/Connected[^]*meanwhile[^]*#60/);
    await user.sees(/^$/, ".stale");
  },
};
