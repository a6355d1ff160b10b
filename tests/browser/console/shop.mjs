// A cluster of three with a shop in it, whose order 1042 was not billed.
import { headers } from "@nats-io/nats-core";
import assert from "node:assert/strict";
import { generateKeyPairSync, sign } from "node:crypto";
import { reservePorts } from "../support.mjs";
import { Server, eventually, file } from "./servers.mjs";

const ISSUER = "https://id.example.com";
const provider = generateKeyPairSync("ed25519");

export function jwt(header, claims, signer) {
  const text = [header, claims]
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  return `${text}.${Buffer.from(signer(Buffer.from(text))).toString("base64url")}`;
}

export const accessToken = () =>
  jwt(
    { alg: "EdDSA", kid: "k" },
    { iss: ISSUER, aud: "nats", sub: "olga", exp: Math.floor(Date.now() / 1000) + 600 },
    (bytes) => sign(null, bytes, provider.privateKey),
  );

const ACCOUNTS = `
  system_account: SYS
  accounts {
    SYS { users: [{ user: admin, password: secret }] }
    AUDIT {
      jetstream: enabled
      users: [{ user: auditor, password: secret }]
      imports: [{ stream: { account: SHOP, subject: "orders.>" }, prefix: shop, allow_trace: true }]
    }
    SHOP {
      jetstream { max_file: 64MB, max_mem: 64MB, max_streams: 25 }
      exports: [{ stream: "orders.>" }]
      mappings: { "legacy.orders": "retired.orders" }
      users: [
        { user: ann, password: secret }
        { user: till, password: secret }
        { user: clerk, password: secret, permissions { publish { deny: [
          "$JS.API.STREAM.PURGE.>", "$JS.API.CONSUMER.UNACKED.>", "$JS.API.STREAM.INFO.UNSEEN"
        ] } } }
        { user: intern, password: secret, permissions {
          publish: ["$JS.API.STREAM.INFO.ORDERS", "$JS.API.DIRECT.GET.ORDERS", "$JS.API.DIRECT.GET.ORDERS.>"]
          subscribe: ["_intern.>", "orders.eu"]
        } }
      ]
    }
  }`;

export async function startShop() {
  const keys = file(
    "jwks.json",
    JSON.stringify({ keys: [{ ...provider.publicKey.export({ format: "jwk" }), kid: "k" }] }),
  );
  const ports = await reservePorts(6);
  const routes = JSON.stringify(ports.slice(0, 3).map((port) => `nats://127.0.0.1:${port}`));
  const config = (n) => `${ACCOUNTS}
    read_permissions: true
    server_tags: [n${n}]
    authorization { timeout: 60, oidc { issuer: "${ISSUER}", audience: nats, jwks_file: "${keys}", rules: [{ account: SHOP }] } }
    cluster { name: eu-west, listen: "127.0.0.1:${ports[n]}", routes: ${routes} }
    websocket { listen: "127.0.0.1:${ports[3 + n]}", no_tls: true, console: true }`;
  const servers = await Promise.all([0, 1, 2].map((n) => new Server(`nats-${n}`, config(n)).start()));
  const app = await servers[1].connect("ann", { name: "shop-backend" });

  await eventually(() =>
    app.api(
      "STREAM.CREATE.ORDERS",
      { name: "ORDERS", subjects: ["orders.>"], num_replicas: 3, allow_direct: true, max_msgs: 1000 },
      { timeout: 1000 },
    ),
  );
  await app.stream("DEAD", { subjects: ["dead.>"], num_replicas: 3 });
  await app.consumer("ORDERS", "billing", {
    filter_subject: "orders.>",
    metadata: { dead_letter_subject: "dead.billing" },
  });
  await app.consumer("ORDERS", "analytics", { filter_subject: "orders.>" });
  const shipping = await app.consumer("ORDERS", "shipping-eu", {
    filter_subject: "orders.eu",
    max_ack_pending: 2,
    ack_wait: 3600e9,
  });
  await app.consumer("ORDERS", "shipping-us", { filter_subject: "orders.us" });

  for (let n = 1; n <= 60; n++) {
    const own = headers();
    own.set("Nats-Msg-Id", `order-${1000 + n}`);
    own.set("Shop-Channel", "web");
    const order = {
      order: 1000 + n,
      customer: ["Ada", "Grace", "Linus"][n % 3],
      items: ["green tea", "teapot"],
      total: 12.5 + n,
      currency: n === 42 ? "CHF" : "EUR",
    };
    await app.ask(n % 5 ? "orders.eu" : "orders.us", order, { headers: own });
    (await app.next("ORDERS", "billing")).respond(n === 42 ? "+TERM no exchange rate for CHF" : "+ACK");
  }
  await app.next("ORDERS", "shipping-eu");
  await app.next("ORDERS", "shipping-eu");
  // Only now do the two become overdue, so the second was no redelivery of the first.
  await app.consumer("ORDERS", "shipping-eu", { ...shipping.config, ack_wait: 2e9 });
  const place = process.env.CONSOLE_GO_BIN ? await addGoServer(app, routes) : { num_replicas: 3 };
  return { servers, app, place };
}

/** Adds a Go server to the cluster. Returns the part of a stream's configuration that puts the stream there. */
async function addGoServer(app, routes) {
  const config = `${ACCOUNTS}
    server_tags: [go]
    cluster { name: eu-west, listen: "127.0.0.1:-1", routes: ${routes} }`;
  await Object.assign(new Server("go", config), { program: process.env.CONSOLE_GO_BIN }).start();
  const place = { placement: { tags: ["go"] } };
  assert.equal((await eventually(() => app.stream("PROBE", place))).cluster.leader, "go");
  await app.api("STREAM.DELETE.PROBE");
  return place;
}
