// The status page: polls /statusz of the same server, and loads nothing from anywhere else. The server
// puts this file behind status-views.js, in one module.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;

const byId = (id) => document.getElementById(id);

function showState(text, kind, isStale) {
  byId("state").textContent = text;
  byId("state").className = "badge " + kind;
  byId("view").classList.toggle("stale", isStale);
}

function show(status) {
  // A server without a name goes by its id, which is no use as a title.
  const isNameless = /^N[A-Z2-7]{55}$/.test(status.server);
  const name = status.cluster || (isNameless ? "NATS server" : status.server);
  if (status.age < STALE_SECONDS) showState(...LEVELS[status.level], false);
  else showState("Out of date", "", true);
  document.title = `${name}: ${byId("state").textContent}`;
  byId("name").textContent = name;
  byId("source").textContent =
    (status.totals.servers > 1 ? `Seen from ${status.server}, updated ` : "Updated ") + ago(Math.round(status.age));

  drawTabs(byId("tabs"), status);
  drawStatus(byId("view"), status);
}

let timer;
let latest = 0;

async function refresh() {
  clearTimeout(timer);
  // A page that nobody looks at gives the cluster no work.
  if (document.hidden) return;
  const own = ++latest;
  try {
    const options = { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) };
    const answer = await fetch(`${document.body.dataset.base}/statusz?${statusQuery()}`, options);
    if (!answer.ok) throw new Error(await answer.text());
    const status = await answer.json();
    if (own === latest) show(status);
  } catch (error) {
    if (own === latest) {
      showState("No figures", "bad", true);
      document.title = `${byId("name").textContent}: No figures`;
      byId("source").textContent = error.message;
    }
  }
  if (own === latest) timer = setTimeout(refresh, REFRESH_MS);
}

function navigated() {
  byId("search").value = route().parameters.q ?? "";
  refresh();
}

byId("search").addEventListener("input", ({ target: { value: q } }) => {
  search(q);
  refresh();
});
addEventListener("hashchange", navigated);
document.addEventListener("visibilitychange", refresh);
navigated();
