// Uses the console as a person does: by the texts of its links, buttons and labels.
import axe from "axe-core";
import assert from "node:assert/strict";
import { eventually } from "./servers.mjs";

const DESKTOP = { width: 1280, height: 800 };
const PHONE = { width: 360, height: 740 };

export class User {
  /** Errors of the page, violations of its policy, and requests to other hosts. */
  troubles = [];
  #looks = 0;

  constructor(page) {
    this.page = page;
    page.setDefaultTimeout(120_000);
    page.on("pageerror", (error) => this.troubles.push(String(error.stack)));
    page.on(
      "console",
      (line) =>
        line.type() === "error" &&
        !line.text().includes("WebSocket connection") &&
        this.troubles.push(line.text()),
    );
    page.on(
      "request",
      (request) =>
        /^(data|blob):/.test(request.url()) ||
        request.url().startsWith(this.url) ||
        this.troubles.push(request.url()),
    );
  }

  /** Loads the page anew, which forgets all logins. */
  async open(server, hash = "") {
    assert.ok(server.url, "the server needs `--features console`");
    await this.page.goto("about:blank");
    this.url = server.url;
    await this.page.setViewport(DESKTOP);
    await this.page.goto(server.url + hash);
  }

  async logIn(name, inboxPrefix) {
    await this.fill({ User: name, Password: "secret" });
    if (inboxPrefix) {
      await this.click("Advanced");
      await this.fill({ "Inbox prefix": inboxPrefix });
    }
    await this.click("Log in");
    await this.sees(new RegExp(name), "header option:checked");
  }

  async go(view, parameters) {
    await this.page.evaluate(
      (hash) => {
        location.hash = hash;
      },
      `#/${view}?${new URLSearchParams(parameters)}`,
    );
    await this.#drawn();
  }

  #drawn() {
    return this.page.evaluate(() => new Promise((done) => setTimeout(requestAnimationFrame, 0, done)));
  }

  /** The text of the matching elements. The cells of a table are parted by "|". */
  read(selector = "body") {
    return this.page.$$eval(selector, (all) =>
      all.map((it) => it.innerText.replaceAll("\t", "|")).join("\n"),
    );
  }

  sees(pattern, selector) {
    return eventually(async () => assert.match(await this.read(selector), pattern));
  }

  /** The last element with that text, in the dialog if one is open, and in the table row that has `row`. */
  #find(selector, text, row) {
    return eventually(async () => {
      const handle = await this.page.evaluateHandle(
        (selector, text, row) =>
          [...(document.querySelector("dialog") ?? document).querySelectorAll(selector)].findLast(
            (it) => it.textContent === text && (!row || it.closest("tr")?.textContent.includes(row)),
          ),
        selector,
        text,
        row,
      );
      assert.ok(handle.asElement(), `no "${text}"`);
      return handle;
    });
  }

  async click(text, row) {
    await eventually(async () =>
      (await this.#find("a, button:enabled, summary", text, row)).evaluate((it) => {
        if (!it.isConnected) throw new Error("it was drawn anew");
        it.focus();
        it.click();
      }),
    );
    await this.#drawn();
  }

  async fill(values) {
    for (const [label, value] of Object.entries(values)) {
      await (
        await this.#find("label", label)
      ).evaluate(({ control }, value) => {
        control.value = value;
        control.dispatchEvent(new Event("input"));
      }, value);
    }
    await this.#drawn();
  }

  /** Follows a search through all its steps, of which a slow machine needs several. */
  async searchToTheEnd() {
    const total = { examined: 0, found: [] };
    for (let previous; ; await this.click("Search further")) {
      const ended = (previous) => {
        const match = document.body.innerText.match(
          /Searched ([\d,]+), (to the end|and stopped at sequence \d+)/,
        );
        return match && match[2] !== previous && [...match];
      };
      const step = await (await this.page.waitForFunction(ended, { polling: 100 }, previous)).jsonValue();
      previous = step[2];
      total.examined += Number(step[1].replaceAll(",", ""));
      total.found.push(...((await this.read("tbody td:first-child")).match(/#\d+/g) ?? []));
      if (previous === "to the end") return total;
    }
  }

  async choose(path) {
    await (await this.page.waitForSelector("input[type=file]")).uploadFile(path);
  }

  async command() {
    await this.sees(/nats \w+/, ".command pre");
    return this.read(".command pre");
  }

  /** Starts a change, which must show a command, and with `name` must not go on without that. */
  async attempt(verb, name) {
    await this.sees(/nats \w+/, "dialog .command");
    if (name) {
      await this.fill({ [`Type ${name} to confirm`]: `${name}x` });
      assert.equal(await this.read("dialog button:disabled"), verb);
      await this.fill({ [`Type ${name} to confirm`]: name });
    }
    await this.click(verb);
  }

  /** Completes a change, and returns what the console announces. */
  async submit(verb, name) {
    // The announcement may be gone by the time a slow machine reads the page.
    const news = await this.page.evaluateHandle(() => {
      const toast = document.querySelector(".toast");
      const news = { text: toast.textContent };
      const changes = { subtree: true, childList: true, characterData: true };
      new MutationObserver(() => (news.text = toast.textContent || news.text)).observe(toast, changes);
      return news;
    });
    await this.attempt(verb, name);
    await this.sees(/^$/, "dialog");
    return (await news.jsonValue()).text;
  }

  /** Checks the view with axe, in light and dark by turns, and at a phone's width. */
  async inspect(name) {
    const { page } = this;
    const shots = process.env.CONSOLE_SHOTS;
    const scheme = (value) => page.emulateMediaFeatures([{ name: "prefers-color-scheme", value }]);
    await this.sees(/^$/, ".loading");
    if (shots) await page.screenshot({ path: `${shots}/${name}.png` });

    this.#looks += 1;
    await scheme(this.#looks % 2 ? "dark" : "light");
    await page.setViewport(PHONE);
    const overflow = await page.$$eval("html, dialog", (all) =>
      all.some((it) => it.scrollWidth > it.clientWidth),
    );
    if (overflow) this.troubles.push(`${name} is wider than a phone`);
    if (shots) await page.screenshot({ path: `${shots}/phone-${name}.png` });

    if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
    const audit = () =>
      page.evaluate(async () => {
        // The later rows of a table repeat the first, and would take most of the time.
        const { violations } = await axe.run(
          { exclude: ["tr:nth-child(n+5)"] },
          { preload: false, resultTypes: ["violations"] },
        );
        return violations
          .filter((it) => ["serious", "critical"].includes(it.impact))
          .map((it) => `${it.id}: ${it.nodes[0].html} ${it.nodes[0].failureSummary}`);
      });
    // A live view may replace an element while axe reads it. A real violation is there the second time too.
    let violations = await audit();
    if (violations.length > 0) violations = await audit();
    this.troubles.push(...violations.map((it) => `${name}: ${it}`));
    await page.setViewport(DESKTOP);
    await scheme("light");
  }
}
