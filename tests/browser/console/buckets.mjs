// The `nats` command is the other side here: it must read what the console writes, and the other way round.
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { dir, eventually, file } from "./servers.mjs";

export default {
  async "keys are listed, edited by revision, watched and deleted"({ user, servers: [server] }) {
    await user.go("buckets");
    await user.sees(/No buckets yet/);
    await user.click("New bucket");
    await user.fill({ Name: "rates" });
    await user.submit("Create");
    await user.click("New key");
    await user.fill({ Key: "eur.chf", Value: "0.93" });
    await user.submit("Save");
    await user.sees(/Value at revision 1/);

    await user.click("Edit");
    await user.fill({ Value: "-0.94" });
    await server.shell(await user.command());
    await user.click("Save");
    await user.sees(/Someone has changed this key since revision 1/);
    await user.click("Cancel");
    await user.sees(/Value at revision 2/);
    await user.click("Edit");
    await user.fill({ Value: "0.95" });
    await user.submit("Save");
    assert.equal(await server.shell("nats kv get rates eur.chf --raw"), "0.95");
    await user.sees(/^0.95\n-0.94\n0.93$/, "td.payload");
    await user.inspect("key");

    await user.click("rates");
    await user.click("Watch");
    await user.sees(/Live/);
    await server.shell("nats kv put rates eur.usd 1.08");
    await user.sees(/eur.usd\|#4/);
    await user.click("Keys");
    await user.sees(/^1.08\n0.95$/, "td.payload");
    await user.inspect("keys");
    await user.click("eur.usd");
    await user.click("Delete");
    await user.submit("Delete", "eur.usd");
    assert.equal(await server.shell("nats kv ls rates"), "eur.chf\n");
    await user.click("Key-value");
    await user.inspect("buckets");
  },

  async "a watch outlasts a bucket that is created anew; a mirror and a long key are listed"({ user, app }) {
    const create = () => app.stream("KV_odd", { subjects: ["$KV.odd.>"], placement: { tags: ["n1"] } });
    await create();
    await app.ask("$KV.odd.a", "old");
    await user.go("bucket", { bucket: "odd", tab: "watch" });
    await user.sees(/^old$/, "td.payload");
    await user.click("Pause");
    await app.api("STREAM.DELETE.KV_odd");
    await create();
    await app.ask("$KV.odd.a", "new");
    await user.click("Go on");
    await user.sees(/^new$/, "td.payload");

    await app.ask(`$KV.odd.${"k".repeat(3900)}`, "long");
    await app.stream("KV_copy", { mirror: { name: "KV_odd" }, placement: { tags: ["n1"] } });
    await eventually(() => app.api("STREAM.MSG.GET.KV_copy", { seq: 2 }));
    await user.go("bucket", { bucket: "copy" });
    await user.sees(/^long\nnew$/, "td.payload");
    await user.click("a");
    await user.sees(/Value at revision 1/);
    for (const name of ["KV_copy", "KV_odd"]) await app.api(`STREAM.DELETE.${name}`);
  },

  async "objects are uploaded, downloaded, replaced and deleted"({ user, app, servers: [server] }) {
    const contents = randomBytes(600_000);
    const name = "März €.pdf";
    const state = async () => (await app.api("STREAM.INFO.OBJ_invoices")).state;
    await user.go("stores");
    await user.click("New bucket");
    await user.fill({ Name: "invoices" });
    await user.submit("Create");
    for (const replaced of [undefined, name]) {
      await user.click("Upload");
      await user.choose(file(name, contents));
      await user.sees(/0 B of 586 KiB/);
      await user.submit("Upload", replaced);
      assert.equal((await state()).messages, 6);
    }

    await server.shell(`nats object get invoices '${name}' -O copy.pdf && nats object put invoices copy.pdf`);
    await user.click("Refresh");
    await user.click("Download", "copy.pdf");
    await user.sees(/586 KiB of 586 KiB\s+Downloaded/);
    await eventually(() => assert.ok(readFileSync(`${dir}/downloads/copy.pdf`).equals(contents)));
    await user.inspect("download");
    await user.click("×");
    await user.inspect("objects");

    await app.api("STREAM.MSG.DELETE.OBJ_invoices", { seq: (await state()).first_seq });
    await user.click("Download", name);
    await user.sees(/does not match its digest/);
    await user.click("×");
    await user.click("Delete", name);
    await user.submit("Delete", name);
    assert.equal(await server.shell("nats object ls invoices --names"), "copy.pdf\n");

    // A forged record must not turn the deletion of one object into that of all.
    await app.ask(`$O.invoices.M.${btoa("bad")}`, { name: "bad", nuid: ">", size: 1, chunks: 1 });
    const before = (await state()).messages;
    await user.click("Refresh");
    await user.click("Delete", "bad");
    assert.match(await user.submit("Delete", "bad"), /“>” is not a valid name/);
    assert.equal((await state()).messages, before);
  },
};
