// Credentials of each kind, right and wrong ones. What they are made of, and the configurations of
// the servers, lies in the directory that NATS_CHECK_MATERIAL names.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { credsAuthenticator, nkeyAuthenticator } from "@nats-io/transport-node";

import { Server } from "./harness.mjs";

const at = (name) => join(process.env.NATS_CHECK_MATERIAL, name);
const read = (name) => readFileSync(at(name));

/** TLS as a client with that certificate, or with none. */
function trusting(ca, certificate) {
  const own = certificate
    ? { certFile: at(`${certificate}-cert.pem`), keyFile: at(`${certificate}-key.pem`) }
    : {};
  return { caFile: at(ca), ...own };
}

/** The scenarios, made of those that connect, try a connection and expect a refusal. */
export function credentials(connect, roundTrip, refused) {
  const withConfig = (name, body) => Server.with(["-c", at(name)], body);

  async function handshakeFails(server, tls, reasons) {
    // A server that has closed may be noticed before its reason is read.
    const known = [...reasons, "ECONNRESET", "EPIPE", "closed"];
    await assert.rejects(connect(server, { reconnect: false, tls }), (error) => {
      const text = `${error} ${error.code} ${error.cause} ${error.cause?.code}`;
      assert.ok(known.some((reason) => text.includes(reason)), text);
      return true;
    });
  }

  const tls = (configuration, more = {}) =>
    withConfig(configuration, async (server) => {
      const client = { ...trusting("ca.pem", "client"), ...more };
      await roundTrip(await connect(server, { tls: client }));
      const required = ["certificate required", "CERTIFICATE_REQUIRED", "unknown ca", "UNKNOWN_CA"];
      const stranger = { ...trusting("ca.pem", "stranger"), ...more };
      await handshakeFails(server, stranger, required);
      await handshakeFails(server, { ...trusting("ca.pem"), ...more }, required);
      const other = { ...trusting("other-ca.pem", "client"), ...more };
      await handshakeFails(server, other, ["unable to verify", "UNABLE_TO_VERIFY"]);
    });

  return {
    bcrypt_password: () =>
      withConfig("bcrypt.conf", async (server) => {
        await roundTrip(await connect(server, { user: "tomas", pass: "walnut" }));
        await refused(server, { user: "tomas", pass: "wrong" });
        await refused(server);
      }),

    nkey: () =>
      withConfig("nkey.conf", async (server) => {
        const seed = (name) => ({ authenticator: nkeyAuthenticator(read(name)) });
        await roundTrip(await connect(server, seed("nkey.seed")));
        await refused(server, seed("other.seed"));
        await refused(server);
      }),

    operator_credentials: () =>
      withConfig("operator.conf", async (server) => {
        const creds = (name) => ({ authenticator: credsAuthenticator(read(name)) });
        await roundTrip(await connect(server, creds("user.creds")));
        for (const wrong of ["stranger.creds", "revoked.creds", "expired.creds"]) {
          await refused(server, creds(wrong));
        }
        await refused(server);
      }),

    no_auth_user: () =>
      withConfig("no_auth_user.conf", async (server) => {
        await roundTrip(await connect(server));
        await roundTrip(await connect(server, { user: "somebody", pass: "walnut" }));
        await refused(server, { user: "somebody", pass: "wrong" });
      }),

    tls_client_certificate: () => tls("tls.conf"),
    tls_handshake_first: () => tls("tls_first.conf", { handshakeFirst: true }),

    tls_verify_and_map: () =>
      withConfig("tls_map.conf", async (server) => {
        await roundTrip(await connect(server, { tls: trusting("ca.pem", "client") }));
        await refused(server, { tls: trusting("ca.pem", "nobody") });
      }),
  };
}
