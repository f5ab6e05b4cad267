// The console: routes the address to a view, keeps its data fresh, and draws the frame around it.
//
// A view is a function of `app` and the parameters of the address. It returns { render, load }:
// `load` is optional and fetches what the view needs besides `app.mesh` and `app.log`.

import { get, token } from "./api.js";
import { parseQuery } from "./bytes.js";
import { h, render } from "./dom.js";
import { clock } from "./format.js";
import { badge, button, empty, href, nodeLink, quiet } from "./parts.js";
import { access } from "./views/access.js";
import { alerts, toneOf } from "./views/alerts.js";
import { group } from "./views/group.js";
import { groups } from "./views/groups.js";
import { jobs } from "./views/jobs.js";
import { keys } from "./views/keys.js";
import { locks } from "./views/locks.js";
import { login } from "./views/login.js";
import { members } from "./views/members.js";
import { mirrors } from "./views/mirrors.js";
import { node } from "./views/node.js";
import { overview } from "./views/overview.js";
import { services } from "./views/services.js";
import { sites } from "./views/sites.js";
import { topic } from "./views/topic.js";
import { topics } from "./views/topics.js";

const VIEWS = { access, alerts, group, groups, jobs, keys, locks, members, mirrors, node, overview, services, sites, topic, topics };
const MENU = [
  ["Health", { overview: "Overview", alerts: "Alerts" }],
  ["Mesh", { members: "Members", services: "Services", sites: "Sites", mirrors: "Mirrors", access: "Access" }],
  ["Log", { jobs: "Jobs", topics: "Topics", groups: "Consumer groups" }],
  ["Store", { keys: "Keys", locks: "Locks" }],
];
const NOTICE_MS = 6_000;

const app = {
  /** The responses of v1/monitor/nodes, v1/monitor/topics and v1/whoami. */
  mesh: null,
  log: null,
  caller: null,
  /** The text in place of data that has not arrived. */
  placeholder: () => (shown.error || logError ? "Not available." : "Loading…"),
  redraw,
  act,
};
/** The current view, with its name and the error of its last load. */
let shown;
/** While a token is needed, the reason to show with the form. */
let signIn = null;
let updated, unreachable, logError, noticeTimer;

/** Returns a function that runs `load` now, and then repeatedly while the tab is visible. */
function poll(intervalMs, load) {
  let timer, latest = 0;
  return async function again() {
    clearTimeout(timer);
    const turn = ++latest;
    if (signIn !== null || document.hidden) return;
    await load().catch((error) => error.status === 401 && askForToken(error));
    redraw();
    if (turn === latest) timer = setTimeout(again, intervalMs);
  };
}

const pollMesh = poll(500, async () => {
  try {
    app.caller ??= await get("v1/whoami");
    app.mesh = await get("v1/monitor/nodes");
    [updated, unreachable] = [Date.now(), null];
  } catch (error) {
    throw (unreachable = error);
  }
});
const pollLog = poll(2_000, async () => {
  try {
    [app.log, logError] = [await get("v1/monitor/topics"), null];
  } catch (error) {
    throw (logError = error);
  }
});
const pollView = poll(1_000, async () => {
  const loading = shown;
  try {
    await loading.view.load?.();
    loading.error = null;
  } catch (error) {
    throw (loading.error = error);
  } finally {
    loading.previous = null;
  }
});
const pollAll = () => [pollMesh, pollLog, pollView].forEach((again) => again());

function askForToken(error) {
  if (signIn !== null) return;
  signIn = token.get() ? error.message : "";
  token.clear();
  redraw();
  document.getElementById("token").focus();
}

/** Starts again with another token, or with none, so that nothing of the old identity remains. */
function restart(value) {
  if (value) token.set(value);
  else token.clear();
  location.reload();
}

/** Runs a change, reports its result or its error, and reloads the view. */
async function act(change) {
  const notice = document.getElementById("notice");
  const dismiss = () => render(notice, []);
  clearTimeout(noticeTimer);
  try {
    const result = await change();
    render(notice, result && h("p.good", null, result));
    noticeTimer = setTimeout(dismiss, NOTICE_MS);
  } catch (error) {
    const effect = error.effect === "unknown" ? "It may have taken effect" : "Nothing was changed";
    render(notice, h("p.critical", null, `${effect}: ${error.message}`, button("Dismiss", dismiss)));
  }
  await pollView();
}

function navigate() {
  const [, wanted, parameters] = location.hash.match(/^#?\/?(\w*)\??(.*)/);
  const name = Object.hasOwn(VIEWS, wanted) ? wanted : "overview";
  const isOther = shown && shown.name !== name;
  // Within a view, the old content stays until the new one is loaded, which keeps the focus.
  const previous = isOther ? null : (shown?.previous ?? shown?.view);
  shown = { name, previous, view: VIEWS[name](app, parseQuery(parameters)) };
  redraw();
  if (!isOther) return;
  scrollTo(0, 0);
  focusHeading();
}

const focusHeading = () => document.querySelector("h1")?.focus();

function redraw() {
  render(document.getElementById("app"), signIn === null ? frame() : login(signIn, restart));
  const warnings = app.mesh?.warnings.length ? `(${app.mesh.warnings.length}) ` : "";
  const title = `${warnings}${document.querySelector("h1")?.textContent ?? "Console"} · zmesh`;
  if (document.title !== title) document.title = title;
}

function frame() {
  const problem = (text) => h("p.banner.critical", { role: "alert" }, text);
  const since = updated ? ` What you see is from ${clock(updated)}; try the console of another node.` : "";
  return [
    button("Skip to content", focusHeading, { class: "skip" }),
    sidebar(),
    h("main", { key: shown.name },
      unreachable && problem(`No current data: ${unreachable.message}.${since}`),
      !unreachable && shown.error && problem(`Cannot load this view: ${shown.error.message}`),
      h("div.view", { class: unreachable && "stale" },
        app.mesh ? (shown.previous ?? shown.view).render() : empty("Connecting…"))),
  ];
}

function sidebar() {
  const own = app.mesh?.nodes.find((it) => it.node === app.mesh.node);
  const warnings = app.mesh?.warnings ?? [];
  const item = ([name, title]) =>
    h("a", { href: href(name), "aria-current": name === (shown.view.section ?? shown.name) && "page" },
      title, name === "alerts" && warnings.length > 0 && badge(warnings.length, toneOf(warnings)));
  const section = ([title, items]) => h("div", null, h("p", null, title), Object.entries(items).map(item));
  return h("aside", null,
    h("a.brand", { href: href("overview") }, h("img", { src: "icon.svg", alt: "" }), "zmesh",
      own?.status?.cluster !== "zmesh" && quiet(own?.status?.cluster)),
    h("nav", { "aria-label": "Views" }, MENU.map(section)),
    h("footer", null,
      own && h("p", null, h("span.dot", { class: unreachable ? "critical" : "good" }),
        unreachable ? "Disconnected from " : "Live from ", nodeLink(own.node)),
      app.caller && h("p", null, quiet(app.caller.name)),
      token.get() ? button("Sign out", () => restart()) : button("Sign in", askForToken)));
}

addEventListener("hashchange", () => {
  navigate();
  pollView();
});
document.addEventListener("visibilitychange", pollAll);
navigate();
pollAll();
