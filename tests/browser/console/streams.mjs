import assert from "node:assert/strict";
import { eventually } from "./servers.mjs";

const SEQUENCES = "tbody td:first-child";

export default {
  async "a stream is created, edited with a diff, purged and deleted"({ user, app, servers }) {
    const info = () => app.api("STREAM.INFO.RETURNS");
    await user.go("streams");
    await user.click("New stream");
    await user.fill({ Name: "RETURNS", Subjects: "returns.>", "Size limit": "lots" });
    await user.sees(/“lots” is not a whole number/);
    await user.fill({ "Size limit": "1MB" });
    await user.inspect("stream-new");
    const create = await user.command();
    await user.submit("Create");
    await user.sees(/The stream is empty/);

    // Someone else sets fields for which the console has no input.
    await user.click("Edit");
    await user.fill({ Description: "late" });
    const { config } = await app.api("STREAM.UPDATE.RETURNS", {
      ...(await info()).config,
      compression: "s2",
      metadata: { team: "care" },
    });
    await user.click("Save");
    await user.sees(/Someone has changed compression, metadata.team/);
    await user.click("Cancel");
    await user.click("Configuration");
    await user.sees(/"team": "care"/);
    await user.inspect("configuration");
    await user.click("Edit");
    await user.fill({ "Size limit": "1.5GB", "Age limit": "1h30m" });
    await user.sees(/max_bytes\|1 MiB\|1536 MiB\nmax_age\|0\|90 m/, "dialog tbody");
    await user.fill({ "Age limit": "30s" });
    await user.sees(/max_age\|0\|30 s\nduplicate_window\|2 m\|30 s/, "dialog tbody");
    await user.fill({ "Size limit": "1 MiB", "Age limit": "", "Message limit": "10" });
    await user.sees(/^max_msgs\|-1\|10$/, "dialog tbody tr");
    await user.inspect("stream-edit");
    const edit = await user.command();
    await user.submit("Save", "RETURNS");
    assert.deepEqual((await info()).config, { ...config, max_msgs: 10 });

    for (const subject of ["a", "a", "a", "b"]) await app.ask(`returns.${subject}`);
    await user.click("Purge");
    await user.fill({ "Only this subject": "returns.a", "Newest messages to keep": "1" });
    await user.inspect("purge");
    const purge = await user.command();
    await user.submit("Purge", "RETURNS");
    assert.equal((await info()).state.messages, 2);
    await user.click("Delete");
    const remove = await user.command();
    await user.submit("Delete", "RETURNS");
    await user.go("stream", { stream: "RETURNS" });
    await user.sees(/stream not found/);

    await servers[0].shell(`${create} && ${edit} && ${purge} -f`);
    assert.equal((await info()).config.max_msgs, 10);
    await servers[0].shell(`${remove} -f`);
  },

  async "subjects, replicas, mirrors and sources are shown"({ user, app }) {
    await app.stream("ARCHIVE", { mirror: { name: "ORDERS" }, num_replicas: 3 });
    await app.stream("REPORTS", { sources: [{ name: "ORDERS" }, { name: "LEGACY" }] });
    await user.go("streams");
    await user.sees(/ARCHIVE\|OK\|mirror of ORDERS.*\|0\/s\|/);
    await user.sees(/REPORTS\|Origin is unreachable\|/);
    await user.click("Consumers");
    await user.sees(/^ORDERS\n/, SEQUENCES);
    await user.inspect("streams");
    await user.go("stream", { stream: "ORDERS", tab: "subjects" });
    await user.sees(/orders.eu\|48\norders.us\|12/);
    await user.inspect("subjects");
    await user.go("stream", { stream: "REPORTS", tab: "replication" });
    await user.sees(/LEGACY\|(Failing|No contact)/);
    await user.go("stream", { stream: "ARCHIVE", tab: "replication" });
    await user.sees(/nats-\d\|current\|0[^]*Mirror of[^]*ORDERS\|Up to date\|0/);
    await user.inspect("replication");

    const leader = async () => (await app.api("STREAM.INFO.ARCHIVE", "", { timeout: 1000 })).cluster.leader;
    const before = await eventually(leader);
    await user.click("Step down");
    await user.submit("Step down");
    await eventually(async () => assert.notEqual((await leader()) ?? before, before));
  },

  async "messages are paged by subject, sequence and time"({ user, app, servers }) {
    await user.go("stream", { stream: "ORDERS", subject: "orders.*" });
    await user.sees(/^#60\n[^]*#36$/, SEQUENCES);
    await user.inspect("messages");
    await user.click("Older");
    await user.sees(/^#35\n[^]*#11$/, SEQUENCES);
    await user.fill({ Subject: "orders.us", "From sequence": "46" });
    await user.click("Search");
    await user.sees(/^#50\n#55\n#60$/, SEQUENCES);

    await app.stream("SPARSE", { subjects: ["sparse.*"], storage: "memory" });
    const rare = [5500, 700, 699, 17, 1];
    await app.ask("sparse.rare", "<1>");
    for (let n = 2; n < 6000; n++) app.publish(rare.includes(n) ? "sparse.rare" : "sparse.common", `<${n}>`);
    await app.ask("sparse.common");
    // The header that asks for a batch must also reach a leader on another server.
    for (const server of servers) {
      const get = `nats request '$JS.API.STREAM.MSG.GET.SPARSE' '{"next_by_subj":">"}' -H Nats-Get-Following:2`;
      assert.match(await server.shell(get), /"through":3/);
    }
    await user.go("stream", { stream: "SPARSE", subject: "sparse.rare" });
    await user.sees(new RegExp(`^#${rare.join("\n#")}$`), SEQUENCES);
    const since = new Date().toISOString();
    await user.go("stream", { stream: "SPARSE", q: "<1>" });
    assert.deepEqual(await user.searchToTheEnd(), { examined: 6000, found: ["#1"] });
    await app.ask("sparse.late");
    await user.go("stream", { stream: "SPARSE", since });
    await user.sees(/^#6001$/, SEQUENCES);
  },

  async "looking at a work queue takes nothing; a message is published again and deleted"({
    user,
    app,
    servers,
  }) {
    await app.stream("JOBS", { subjects: ["jobs"], retention: "workqueue" });
    await app.ask("jobs", new Uint8Array([0, 255, 65]));
    const spy = await servers[0].connect("ann");
    const forbidden = [
      "$JS.ACK.JOBS.>",
      "$JS.API.CONSUMER.CREATE.JOBS",
      "$JS.API.CONSUMER.CREATE.JOBS.>",
    ].map((it) => spy.subscribe(it));
    await spy.flush();
    await user.go("stream", { stream: "JOBS", tab: "live-tail" });
    await user.click("#1");
    await user.sees(/00 ff 41 +\.\.A/, "pre");
    await user.click("Text");
    await user.sees(/\\u0000.A/, "pre");
    await user.click("Publish again");
    await servers[0].shell(await user.command());
    await user.submit("Publish");
    for (const seq of [1, 2, 3])
      assert.equal((await app.api("STREAM.MSG.GET.JOBS", { seq })).message.data, "AP9B");
    await user.click("Delete");
    await user.submit("Delete", "JOBS");
    await user.sees(/^#3\n#2$/, SEQUENCES);
    assert.deepEqual(
      forbidden.map((it) => it.getReceived()),
      [0, 0, 0],
    );
    await spy.close();
  },

  async "a tail of a busy stream is bounded, and counts what it skipped"({ user, app }) {
    await app.stream("CLICKS", { subjects: ["clicks"], storage: "memory" });
    await user.go("stream", { stream: "CLICKS", tab: "live-tail" });
    await user.sees(/Waiting for messages/);
    // A round also ends by time, so a slow machine needs more bursts to overfill the list.
    for (let burst = 1, taken = 0; taken <= 100; burst++) {
      await app.ask("clicks");
      for (let n = 1; n < 1000; n++) app.publish("clicks", `{"page":"/tea/${n}"}`);
      await user.sees(new RegExp(`^#${burst}000\n`), SEQUENCES);
      const [, skipped] = (await user.read(".notice")).match(/Skipped ([\d,]+) messages/);
      taken = burst * 1000 - Number(skipped.replaceAll(",", ""));
      assert.equal((await user.read(SEQUENCES)).split("\n").length, Math.min(taken, 100));
    }
    await user.inspect("tail");
  },
};
