// Serves the console from its sources, in front of the WebSocket port of any server on this machine,
// so that a change needs no Rust build: `node dev.mjs WEBSOCKET_PORT`.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import net from "node:net";
import { pipeline } from "node:stream";
import { fileURLToPath } from "node:url";
import { bundle } from "./bundle.mjs";

const POLICY = new URL("../src/connections/websocket/console-policy.txt", import.meta.url);
const FILES = new Map([
  ["/console", ["index.html", "text/html"]],
  ["/console/main.js", ["main.js.gz", "text/javascript"]],
  ["/console/main.css", ["main.css.gz", "text/css"]],
  ["/console/licenses.txt", ["licenses.txt", "text/plain"]],
]);

/** Starts the server, and returns the address of the console. Each load of the page rebuilds it. */
export async function serve(websocketPort) {
  let built;
  const server = http.createServer(async (request, response) => {
    if (request.url === "/console/runbook") {
      const page = await fetch(`http://127.0.0.1:${websocketPort}${request.url}`);
      return response.writeHead(page.status, { "Content-Type": "text/html" }).end(await page.text());
    }
    if (!FILES.has(request.url)) return response.writeHead(404).end();
    const [name, type] = FILES.get(request.url);
    try {
      if (!built || name === "index.html") built = await bundle({ minify: false });
    } catch (error) {
      return response.writeHead(500).end(error.message);
    }
    response.setHeader("Content-Type", type);
    response.setHeader("Content-Security-Policy", readFileSync(POLICY, "utf8").trim().replaceAll("\n", "; "));
    if (name.endsWith(".gz")) response.setHeader("Content-Encoding", "gzip");
    response.end(built.get(name));
  });

  server.on("upgrade", (request, browser) => {
    const nats = net.connect(websocketPort, "127.0.0.1").setNoDelay();
    const headers = Object.entries(request.headers).map(([name, value]) => `${name}: ${value}\r\n`);
    nats.write(`GET / HTTP/1.1\r\n${headers.join("")}\r\n`);
    pipeline(browser, nats, browser, () => browser.destroy());
  });

  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}/console`;
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  console.log(await serve(Number(process.argv[2])));
}
