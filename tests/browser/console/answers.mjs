// The answers to an operator's questions, and the settings and states that only this server has.
import { headers } from "@nats-io/nats-core";
import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { reservePorts } from "../support.mjs";
import { Server, dir, eventually, file } from "./servers.mjs";

/** Starts a server of its own, and opens its console without a login. */
async function alone(user, name, config = "") {
  const server = await new Server(name, config, "--console_port", "-1").start();
  await user.open(server);
  return [server, await server.connect()];
}

async function leave(user, server, client) {
  await user.page.goto("about:blank");
  await client.close();
  await server.kill();
}

export default {
  async "answer: missed messages, the lag and the disk use are shown, and the loss is accepted"({
    user,
    app,
  }) {
    await app.stream("SHORT", { max_msgs: 3, num_replicas: 3 });
    await app.consumer("SHORT", "late");
    for (let n = 0; n < 10; n++) await app.ask("SHORT", "order");
    await user.go("consumer", { stream: "SHORT", consumer: "late" });
    await user.sees(/Consumer has missed messages\..*: 7\.[^]*No workers\./, ".notice");
    await user.sees(/Behind by\s+\d+ s\s[^]*Missed\s+7\s/, ".tiles");
    await user.inspect("missed");
    await user.click("Accept the loss");
    await user.sees(/^late\. .*: 7\./, "dialog .notice");
    await user.inspect("accept-dialog");

    await user.go("stream", { stream: "SHORT", tab: "consumers" });
    await user.sees(/On disk\s+[\d.]+ (Ki)?B\s+on its leader/, ".tiles");
    await user.sees(/\|3\|0\|–\|\d+ s$/, "tbody tr");
    await user.sees(/not processed by late\./, ".notice");
    await user.inspect("accept");
    await user.click("Accept the loss");
    await user.submit("Accept", "SHORT");
    await user.sees(/^$/, ".notice");
    assert.ok((await app.api("STREAM.INFO.SHORT")).config.metadata.loss_accepted);
    const measures = headers();
    measures.set("Nats-Measures", "true");
    assert.equal((await app.api("CONSUMER.INFO.SHORT.late", "", { headers: measures })).num_missed, 7);
    await app.api("STREAM.DELETE.SHORT");
  },

  async "answer: order and affinity are set, and a blocked key and its worker are named"({ user, app }) {
    await app.stream("KEYED", { subjects: ["keyed.>"], num_replicas: 3 });
    await app.consumer("KEYED", "worker", { ack_wait: 3600e9 });
    await user.go("consumer", { stream: "KEYED", consumer: "worker" });
    await user.click("Edit");
    await user.fill({
      "Unacknowledged for each key": "1",
      "Workers of a key": "true",
      "Tokens of the key": "2",
    });
    await user.submit("Save");
    const { metadata } = (await app.api("CONSUMER.INFO.KEYED.worker")).config;
    assert.deepEqual(
      [metadata.max_ack_pending_per_subject, metadata.key_affinity, metadata.key_tokens],
      ["1", "true", "2"],
    );

    for (const subject of ["keyed.7.created", "keyed.7.paid", "keyed.8.created"]) await app.ask(subject, "x");
    await app.answer("KEYED", "worker", "-NAK 1h");
    assert.equal((await app.next("KEYED", "worker")).subject, "keyed.8.created");
    await user.sees(/Keys that are blocked longest[^]*#1\|keyed.7.created\|1\|1\|/);
    await user.inspect("blocked");
    await user.click("Unacknowledged");
    await user.sees(new RegExp(`#3\\|Unacknowledged.*connection ${app.info.client_id} of nats-1`));
    await app.api("STREAM.DELETE.KEYED");
  },

  async "answer: a finished message goes again to one consumer"({ user, app }) {
    await app.stream("TWICE", { num_replicas: 3 });
    await app.ask("TWICE", "order");
    for (const name of ["billing", "shipping"]) {
      await app.consumer("TWICE", name);
      await app.answer("TWICE", name, "+ACK");
    }
    await user.go("message", { stream: "TWICE", sequence: 1 });
    await user.click("Redeliver", "billing");
    assert.equal(await user.submit("Redeliver"), "Gave message #1 back to billing.");
    await user.sees(/billing\|\s*Given back/);
    assert.equal(await app.answer("TWICE", "billing", "+ACK"), "order");
    assert.equal((await app.api("CONSUMER.INFO.TWICE.shipping")).num_pending, 0);
    await app.api("STREAM.DELETE.TWICE");

    await app.stream("ONCE", { retention: "interest" });
    for (const name of ["billing", "shipping"]) await app.consumer("ONCE", name);
    await app.ask("ONCE", "order");
    await app.answer("ONCE", "billing", "+ACK");
    await user.go("message", { stream: "ONCE", sequence: 1 });
    await user.click("Redeliver", "billing");
    await user.attempt("Redeliver");
    await user.sees(/Nothing was redelivered.*interest stream.*Publish again/, "dialog .notice");
    await user.click("Cancel");
    await app.api("STREAM.DELETE.ONCE");
  },

  async "answer: the read consistency is set, and the guarantees in force are shown"({ user, app }) {
    await app.stream("READS", { num_replicas: 3 });
    await user.go("stream", { stream: "READS", tab: "replication" });
    await user.click("Edit");
    await user.fill({ Reads: "eventual" });
    await user.submit("Save");
    await user.sees(/Guarantees\s+Reads\s+eventual\. A get may return an outdated message/);
    assert.equal((await app.api("STREAM.INFO.READS")).guarantees.read_consistency, "eventual");
    await user.sees(/Sync to disk\s+before each acknowledgement/);
    await app.stream("VOLATILE", { storage: "memory", metadata: { read_consistency: "strong" } });
    await user.go("stream", { stream: "VOLATILE", tab: "replication" });
    await user.sees(/Sync to disk\s+never/);
    for (const name of ["READS", "VOLATILE"]) await app.api(`STREAM.DELETE.${name}`);
  },

  async "answer: what a policy sets is named, and a declared stream is missed"({ user }) {
    const server = new Server("policies", "", "--console_port", "-1");
    file(
      "policies.conf",
      `listen: "127.0.0.1:-1"
      jetstream {
        store_dir: "${dir}/policies"
        policies: [
          { stream: JOBS, metadata { read_consistency: strong } }
          { consumer: "*", metadata { nak_backoff: "1s" } }
        ]
        declared: [{ file: "${file("declared.json", '{"name": "DECLARED"}')}" }]
      }`,
    );
    await user.open(await server.start(), "#/streams");
    const client = await server.connect();
    await user.click("New stream");
    await user.fill({ Name: "JOBS" });
    const reads = "A policy of the server has set read_consistency to “strong”.";
    assert.equal(await user.submit("Create"), `Created JOBS. ${reads}`);
    await user.click("Edit");
    await user.fill({ Reads: "", Description: "jobs" });
    assert.equal(await user.submit("Save"), `Saved JOBS. ${reads}`);

    await client.consumer("JOBS", "worker");
    await user.go("consumer", { stream: "JOBS", consumer: "worker" });
    await user.click("Edit");
    await user.fill({ "Delays after a NAK": "" });
    await user.attempt("Save");
    await user.sees(
      /^Nothing has changed\. A policy of the server has set nak_backoff to “1s”/,
      "dialog .notice",
    );
    await user.fill({ "Delays after a NAK": "2s" });
    assert.equal(await user.submit("Save"), "Saved worker.");
    assert.equal((await client.api("CONSUMER.INFO.JOBS.worker")).config.metadata.nak_backoff, "2s");

    await client.api("STREAM.DELETE.DECLARED");
    await user.go("streams");
    await user.sees(/^Declared stream is missing: DECLARED\. It was deleted/, ".notice");
    await user.inspect("declared");
    await user.go("stream", { stream: "DECLARED" });
    await user.sees(/^Declared stream is missing\. It was deleted/, ".notice");
    await leave(user, server, client);
  },

  async "answer: a server without an audit log is linked from the problem"({ user }) {
    const [port] = await reservePorts(1);
    const common = "system_account: SYS, accounts { SYS { users: [{ user: admin, password: secret }] } }";
    const cluster = (listen) =>
      `${common}\ncluster { name: pair, listen: "127.0.0.1:${listen}", routes: ["nats://127.0.0.1:${port}"] }`;
    const pair = await Promise.all([
      new Server("audited", `${cluster(port)}\naudit_log: "${dir}/audit"`, "--console_port", "-1").start(),
      new Server("unaudited", cluster(-1)).start(),
    ]);
    await user.open(pair[0], "#/cluster/problems");
    await user.logIn("admin");
    const link = await user.page.waitForSelector("[data-kind=audit_incomplete] b a");
    assert.equal(await link.evaluate((it) => it.hash), "#/cluster/server?server=unaudited");
    await user.page.goto("about:blank");
    for (const server of pair) await server.kill();
  },

  async "answer: a message names its sender"({ user }) {
    const account = `jetstream: enabled, sender_header: ["orders.>"], users: [{ user: bob, password: secret }]`;
    const server = await new Server(
      "sender",
      `accounts { SHOP { ${account} } }`,
      "--console_port",
      "-1",
    ).start();
    const client = await server.connect("bob");
    await client.stream("ORDERS", { subjects: ["orders.>"] });
    await client.ask("orders.new", "1 tea");
    await user.open(server, "#/message?stream=ORDERS&sequence=1");
    await user.logIn("bob");
    await user.sees(/Sender\s+user bob of account SHOP\./);
    await leave(user, server, client);
  },

  async "answer: a lost key says so, is not listed with its previous value, and gets a new one"({ user }) {
    let [server, client] = await alone(user, "lossy");
    // The last of these keys is also the newest message of the bucket.
    const lost = ["k", "restored", "accepted"].map(
      (key) => `nats kv put b ${key} old; nats kv put b ${key} LATEST`,
    );
    await server.shell(`nats kv add b --history 5; nats kv put b other x; ${lost.join("; ")}`, "");
    await server.shell("nats object add o; echo LATEST | nats object put o --name f", "");
    await user.page.goto("about:blank");
    await client.close();
    await server.process.stop("SIGTERM");
    for (const stream of ["KV_b", "OBJ_o"]) {
      const block = `${dir}/lossy/jetstream/$G/streams/${stream}/msgs/1.blk`;
      writeFileSync(block, readFileSync(block, "latin1").replaceAll("LATEST", "LATEZT"), "latin1");
    }
    [server, client] = await alone(user, "lossy");

    await user.go("key", { bucket: "b", key: "k" });
    await user.sees(/Messages are lost\.[^]*The latest value of this key is lost/, ".notice");
    await user.inspect("lost-key");
    await user.go("bucket", { bucket: "b" });
    await user.sees(/^other$/, "tbody td:first-child");
    await user.click("New key");
    await user.fill({ Key: "k", Value: "new" });
    await user.attempt("Save");
    await user.sees(/The latest value of this key is lost, so nothing was saved/, "dialog");
    await user.go("stream", { stream: "KV_b" });
    await user.sees(/^#6\n#4\n#2\n#1$/, "tbody td:first-child");

    await user.go("key", { bucket: "b", key: "k" });
    await user.click("Edit");
    await user.fill({ Value: "new" });
    await user.submit("Save");
    assert.equal(await server.shell("nats kv get b k --raw", ""), "new");
    await user.go("key", { bucket: "b", key: "restored" });
    await user.click("Restore");
    await user.submit("Restore");
    assert.equal(await server.shell("nats kv get b restored --raw", ""), "old");
    await user.click("Accept the loss");
    await user.submit("Accept", "KV_b");
    assert.equal(await server.shell("nats kv get b accepted --raw", ""), "old");

    await user.go("objects", { bucket: "o" });
    await user.click("Download");
    await user.sees(/corrupt/, "dialog");
    await user.sees(/Messages are lost/, "main .notice");
    await leave(user, server, client);
  },

  async "answer: a mirror whose origin has other messages is shown as stopped"({ user, app }) {
    await app.stream("ORIGIN");
    await app.ask("ORIGIN", "first");
    await app.stream("COPY", { mirror: { name: "ORIGIN" } });
    await eventually(async () => assert.equal((await app.api("STREAM.INFO.COPY")).state.messages, 1));
    await app.api("STREAM.DELETE.ORIGIN");
    await app.stream("ORIGIN");
    await app.ask("ORIGIN", "other");
    await user.go("stream", { stream: "COPY" });
    await user.sees(/Mirror has stopped\..*refuses direct gets/, ".notice");
    assert.equal((await app.api("STREAM.INFO.COPY")).mirror_stopped, true);
    for (const name of ["COPY", "ORIGIN"]) await app.api(`STREAM.DELETE.${name}`);
  },

  async "answer: a problem of an unknown kind is shown in full, and hides no state"({ user, servers }) {
    const unknown = (id, place) => ({
      id,
      kind: "from_the_future",
      severity: "notable",
      server: "nats-9",
      since: new Date().toISOString(),
      title: "Something new",
      cause: `<b>${id}</b> is wrong.`,
      action: "Do something.",
      account: "SHOP",
      ...place,
    });
    const added = [
      unknown("one", { item: "policy 3" }),
      unknown("two", { stream: "ORDERS" }),
      unknown("three", { stream: "ORDERS", consumer: "analytics" }),
    ];
    // A later version's problems are added to the real replies as the page decodes them.
    await user.open(servers[0]);
    await user.page.evaluate((added) => {
      const parse = JSON.parse;
      JSON.parse = (...input) => {
        const value = parse(...input);
        value?.data?.problems?.push(...added);
        return value;
      };
    }, added);
    await user.logIn("ann");
    await user.sees(
      /Something new\s*SHOP › policy 3[^]*<b>one<\/b> is wrong\.\s+Do something\./,
      ".problems",
    );
    await user.inspect("unknown-problem");
    await user.go("stream", { stream: "ORDERS" });
    await user.sees(/^Something new\. <b>two<\/b> is wrong\. Do something\.$/, ".notice");
    await user.go("consumer", { stream: "ORDERS", consumer: "analytics" });
    await user.sees(/Something new\. <b>three[^]*No workers/, ".notice");
    await user.page.goto("about:blank");
  },
};
