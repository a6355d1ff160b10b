// The official JavaScript client in a real browser, over ws and wss.
import { execFileSync } from "node:child_process";
import http from "node:http";
import path from "node:path";
import esbuild from "esbuild";

/** Runs the checks; `start` starts a server with a configuration, `browser` opens pages. */
export async function checkWebSocket({ check, ensure, start, browser, dir }) {
  const built = await esbuild.build({ entryPoints: ["page.mjs"], bundle: true, write: false });
  const script = built.outputFiles[0].text;
  const pages = http.createServer((request, response) => {
    response.setHeader("Content-Type", "text/html; charset=utf-8");
    // A cookie that no script of the page can read.
    response.setHeader("Set-Cookie", "token=walnut; HttpOnly");
    response.end(`<!doctype html><title>page</title><script>${script}</script>`);
  });
  await new Promise((resolve) => pages.listen(0, "127.0.0.1", resolve));
  const origin = `http://127.0.0.1:${pages.address().port}`;
  const page = await browser.newPage();
  await page.goto(origin);
  const [cert, key] = ["cert.pem", "key.pem"].map((name) => path.join(dir, name));
  execFileSync("openssl", [
    "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
    "-subj", "/CN=127.0.0.1", "-keyout", key, "-out", cert,
  ], { stdio: "ignore" });
  const tls = `tls { cert_file: "${cert}", key_file: "${key}" }`;

  const exchange = async (scheme, block) => {
    const { server, websocket } = await start(`websocket { port: -1, host: 127.0.0.1, ${block} }`);
    try {
      const count = await page.evaluate((url) => exchange(url), `${scheme}://127.0.0.1:${websocket}`);
      ensure(count === 10_000, `${count} messages`);
    } finally {
      server.signal("SIGTERM");
    }
  };
  await check("a page exchanges messages over ws", () => exchange("ws", "no_tls: true"));
  await check("the same with compression", () => exchange("ws", "no_tls: true, compression: true"));
  await check("the same over wss", () => exchange("wss", `${tls}, compression: true`));
  await check("pages of other origins are refused", async () => {
    for (const [allowed, may] of [[origin, true], ["http://example.com", false]]) {
      const block = `port: -1, host: 127.0.0.1, no_tls: true, allowed_origins: ["${allowed}"]`;
      const { server, websocket } = await start(`websocket { ${block} }`);
      const connected = await page.evaluate((url) => mayConnect(url), `ws://127.0.0.1:${websocket}`);
      server.signal("SIGTERM");
      ensure(connected === may, `${allowed}: ${connected}`);
    }
  });
  await check("a cookie lets the page in", async () => {
    for (const [secret, may] of [["walnut", true], ["other", false]]) {
      const block = "port: -1, host: 127.0.0.1, no_tls: true, token_cookie: token";
      const { server, websocket } = await start(
        `websocket { ${block} }\nauthorization { token: ${secret} }`,
      );
      const connected = await page.evaluate((url) => mayConnect(url), `ws://127.0.0.1:${websocket}`);
      server.signal("SIGTERM");
      ensure(connected === may, `${secret}: ${connected}`);
    }
  });
  await page.close();
  pages.close();
}
