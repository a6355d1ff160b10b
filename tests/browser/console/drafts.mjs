// Work in progress outlasts its view.
import assert from "node:assert/strict";
import { eventually } from "./servers.mjs";

export default {
  async "draft: a subscription and drafts outlast other tabs and views"({ user, app, servers }) {
    const inputs = () => user.page.$$eval("main :is(input, textarea)", (all) => all.map((it) => it.value));
    await user.go("messaging", { tab: "subscribe", subject: "kept.>" });
    await user.click("Subscribe");
    await eventually(async () => {
      app.publish("kept.question", "ready?", { reply: "answers.here" });
      assert.match(await user.read("tbody"), /kept.question\s*reply to answers.here\|ready/);
    });

    await user.click("Request");
    await user.fill({ Subject: "half", Payload: "written", Headers: "A: b" });
    await user.click("Publish");
    await user.fill({ Subject: "kept.own", Payload: "mine", Headers: "" });
    await user.click("Publish");
    await user.sees(/Published 4 B/);
    await user.click("Streams");
    await user.sees(/Subscription: \d/, "header");
    await user.inspect("subscribed");
    await user.click("Messaging");
    assert.deepEqual(await inputs(), ["kept.own", "mine", ""]);
    await user.click("Request");
    assert.deepEqual(await inputs(), ["half", "written", "A: b"]);
    await user.click("Subscribe");
    await user.sees(/^mine\n[^]*ready\?$/, "td.payload");

    await user.click("Stop");
    assert.doesNotMatch(await user.read("header"), /Subscription/);
    await eventually(() => assert.rejects(app.request("kept.late"), /no responders/));
    // The next check begins without these drafts.
    await user.open(servers[0]);
  },
};
