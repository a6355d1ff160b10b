// The console reports what the server has done, and shows what the server has.
import assert from "node:assert/strict";

const SEQUENCES = "tbody td:first-child";

export default {
  async "outcome: a creation, purge or publish that does nothing is no success"({ user, app, place }) {
    const info = () => app.api("STREAM.INFO.NOTES");
    async function create(name, subjects) {
      await user.go("streams");
      await user.click("New stream");
      await user.click("JSON");
      await user.fill({
        Configuration: JSON.stringify({
          name,
          retention: "limits",
          storage: "file",
          discard: "old",
          ...place,
        }),
      });
      await user.click("Form");
      await user.fill({ Subjects: subjects });
    }
    await create("NOTES", "notes.a,notes.b, notes.c");
    assert.equal(await user.submit("Create"), "Created NOTES.");
    assert.deepEqual((await info()).config.subjects, ["notes.a", "notes.b", "notes.c"]);
    await create("NOTES", "notes.a notes.b notes.c");
    await user.attempt("Create");
    await user.sees(/NOTES exists already/, "dialog");

    // A subject that has a comma survives an edit of the list.
    await app.api("STREAM.UPDATE.NOTES", { ...(await info()).config, subjects: ["notes.a", "x,y"] });
    await user.go("stream", { stream: "NOTES", tab: "consumers" });
    await user.click("Edit");
    await user.fill({ Subjects: "notes.a x,y notes.b,notes.c" });
    await user.submit("Save");
    assert.deepEqual((await info()).config.subjects, ["notes.a", "x,y", "notes.b", "notes.c"]);
    await user.click("New consumer");
    await user.fill({ Name: "reader", Subjects: "notes.a,notes.b" });
    await user.submit("Create");
    assert.deepEqual((await app.api("CONSUMER.INFO.NOTES.reader")).config.filter_subjects, [
      "notes.a",
      "notes.b",
    ]);
    await user.go("stream", { stream: "NOTES", tab: "consumers" });
    await user.click("New consumer");
    await user.fill({ Name: "reader", Subjects: "notes.a,notes.b" });
    await user.attempt("Create");
    await user.sees(/reader exists already/, "dialog");
    await user.click("Cancel");

    // A subscriber that answers first is not taken for the stream.
    const meddler = app.subscribe("notes.a", { callback: (_, msg) => msg.respond("thanks") });
    await app.stream("OTHER", { subjects: ["other"], ...place });
    await user.click("Publish");
    await user.fill({ Subject: "notes.a", Headers: "Nats-Msg-Id: 1" });
    assert.equal(await user.submit("Publish"), "NOTES has acknowledged the message as #1.");
    meddler.unsubscribe();
    await user.click("Publish");
    await user.fill({ Subject: "notes.a", Headers: "Nats-Msg-Id: 1" });
    await user.attempt("Publish");
    await user.sees(/Nothing was stored: message #1 of NOTES had the same Nats-Msg-Id/, "dialog");
    await user.fill({ Subject: "other" });
    await user.attempt("Publish");
    await user.sees(/other belongs to another stream than NOTES/, "dialog");
    assert.equal((await app.api("STREAM.INFO.OTHER")).state.messages, 0);
    await user.go("message", { stream: "NOTES", sequence: 1 });
    await user.click("Publish again");
    await user.fill({ Subject: "other" });
    assert.equal(await user.submit("Publish"), "The message went into OTHER as #1, not into NOTES.");

    await user.go("stream", { stream: "NOTES" });
    await user.click("Purge");
    await user.fill({ "Only this subject": "notes.b" });
    await user.attempt("Purge", "NOTES");
    await user.sees(/No message matched/, "dialog");
    await user.fill({ "Only this subject": " notes.a " });
    assert.equal(await user.submit("Purge", "NOTES"), "Purged 1 message from NOTES.");
    assert.equal((await info()).state.messages, 0);
    for (const name of ["NOTES", "OTHER"]) await app.api(`STREAM.DELETE.${name}`);
  },

  async "outcome: a stream whose newest messages are deleted shows the others"({ user, app, place }) {
    for (const storage of ["file", "memory"]) {
      const stream = `CUT_${storage}`;
      await app.stream(stream, { subjects: [`cut.${storage}.*`], storage, ...place });
      for (let n = 1; n <= 40; n++) await app.ask(`cut.${storage}.${n % 3}`, `item ${n}.`);
      for (const seq of [40, 39, 37]) await app.api(`STREAM.MSG.DELETE.${stream}`, { seq });
      await user.go("stream", { stream });
      await user.sees(/^#38\n#36\n/, SEQUENCES);
      await user.fill({ Contains: " item 2. " });
      await user.click("Search");
      await user.sees(/^#2\|Payload: item 2\.\|.*$/, "tbody tr");
      await user.go("stream", { stream, tab: "live-tail" });
      await user.sees(/^#38\n#36\n/, SEQUENCES);
      await app.api(`STREAM.DELETE.${stream}`);
    }
  },

  async "outcome: a reset names what it may drop, and stays within the stream"({ user, app, place }) {
    const info = () => app.api("CONSUMER.INFO.STEPS.worker");
    await app.stream("STEPS", { subjects: ["steps"], ...place });
    await app.consumer("STEPS", "worker", { max_deliver: 2 });
    for (const step of ["a", "b", "c"]) await app.ask("steps", step);
    for (const text of ["-NAK", "-NAK", "+ACK", "+ACK"]) await app.answer("STEPS", "worker", text);
    await user.go("consumer", { stream: "STEPS", consumer: "worker" });
    await user.click("Reset");
    await user.fill({ Sequence: "5" });
    await user.attempt("Reset", "worker");
    await user.sees(/The stream ends at sequence 3/, "dialog");
    assert.equal((await info()).delivered.stream_seq, 3);

    await user.fill({ Sequence: "4" });
    const dropped = process.env.CONSOLE_GO_BIN
      ? /all failed messages before sequence 4/
      : /drops 1 failed message/;
    await user.sees(dropped, "dialog");
    assert.equal(await user.submit("Reset", "worker"), "Reset worker to sequence 4.");
    await app.ask("steps", "d");
    await user.go("message", { stream: "STEPS", sequence: 1 });
    await user.sees(/worker\|Before its start The consumer was started or reset after this message/);
    assert.equal(await app.answer("STEPS", "worker", "+ACK"), "d");
    await app.api("STREAM.DELETE.STEPS");
  },

  async "outcome: a trace shows a drop after a mapping, and a full stream"({ user, app, place }) {
    async function trace(subject, expected) {
      await user.go("messaging", { tab: "trace", subject });
      await user.click("Trace");
      await user.sees(expected, ".path");
    }
    await trace("legacy.orders", /Mapping to retired.orders\s+Dropped Nobody subscribes/);

    await app.stream("TIGHT", { subjects: ["tight"], discard: "new", ...place });
    await app.ask("tight");
    const { config, state } = await app.api("STREAM.INFO.TIGHT");
    await app.api("STREAM.UPDATE.TIGHT", { ...config, max_bytes: 2 * state.bytes + 1 });
    await trace("tight", /Stream TIGHT$/m);
    await app.ask("tight");
    await trace("tight", /TIGHT is full, and refuses the message/);
    await assert.rejects(app.ask("tight"), /maximum bytes/);
    await app.api("STREAM.UPDATE.TIGHT", { ...config, max_msgs: 2, discard: "old" });
    await trace("tight", /TIGHT is full, and removes its oldest messages/);
    await app.api("STREAM.DELETE.TIGHT");
  },

  async "outcome: the count and the pages of connections follow the user filter"({ user, servers }) {
    const clients = [];
    for (let n = 0; n < 52; n++) clients.push(await servers[1].connect("till", { name: `till-${n}` }));
    clients.push(await servers[1].connect("intern"));
    await user.go("connections", { user: "intern" });
    await user.sees(/^1 connection, as \d servers answered\.$/, ".foot");
    await user.fill({ User: "till " });
    await user.click("Search");
    await user.sees(/^52 connections,[^]*1–50 of 52 /, ".foot");
    await user.click("Next");
    await user.sees(/^till-50.*\ntill-51.*$/, SEQUENCES);
    await Promise.all(clients.map((it) => it.close()));
  },
};
