// The console: routes the address to a view, and draws the frame around it.
//
// A view is a function of `app` and the parameters of the address. It returns the function that
// draws it, which gets its data from live.js and makes its changes through actions.js.

import { leaveView, setIncarnation } from "./actions.js";
import { get, token } from "./api.js";
import { h, onRedraw, redraw, render } from "./dom.js";
import { age, clock, sentence } from "./format.js";
import { live, usedSources, withSources } from "./live.js";
import { badge, button, href, nodeLink, quiet } from "./parts.js";
import { parseQuery } from "./text.js";
import { access } from "./views/access.js";
import { alerts, toneOf } from "./views/alerts.js";
import { group } from "./views/group.js";
import { groups } from "./views/groups.js";
import { jobs } from "./views/jobs.js";
import { keys } from "./views/keys.js";
import { locks } from "./views/locks.js";
import { login } from "./views/login.js";
import { members } from "./views/members.js";
import { mesh } from "./views/mesh.js";
import { mirrors } from "./views/mirrors.js";
import { node } from "./views/node.js";
import { overview } from "./views/overview.js";
import { services } from "./views/services.js";
import { sites } from "./views/sites.js";
import { topic } from "./views/topic.js";
import { topics } from "./views/topics.js";

const VIEWS = { access, alerts, group, groups, jobs, keys, locks, members, mesh, mirrors, node, overview, services, sites, topic, topics };
const MENU = [
  ["Health", { overview: "Overview", alerts: "Alerts" }],
  ["Nodes", { mesh: "Mesh", members: "Members", services: "Services", sites: "Sites", mirrors: "Mirrors", access: "Access" }],
  ["Log", { jobs: "Jobs", topics: "Topics", groups: "Consumer groups" }],
  ["Store", { keys: "Keys", locks: "Locks" }],
];
/** The item of the menu for each view that has none. */
const SECTIONS = { group: "groups", node: "mesh", topic: "topics" };
const MESH_PAUSE_MS = 500;
/** Older data is not called live. */
const LIVE_MS = 4_000;

/** The responses of v1/monitor/nodes and v1/whoami. */
const app = { mesh: null, caller: null };
/** The name of the current view, and the function that draws it. */
let shown;
/** The same function of the form, while a token is needed. */
let signIn = null;
/** The element from which the details were opened. */
let opener;

async function loadMesh() {
  const [mesh, caller] = await Promise.all([get("v1/monitor/nodes"), get("v1/whoami")]);
  return { ...mesh, caller };
}

function askForToken(error) {
  signIn = login(token.get(), error);
  token.clear();
  redraw();
  document.getElementById("token").focus();
}

function navigate() {
  const [, wanted, parameters] = location.hash.match(/^#?\/?(\w*)\??(.*)/);
  const name = Object.hasOwn(VIEWS, wanted) ? wanted : "overview";
  const [title, details, focused] = [find("h1")?.textContent, find(".details"), document.activeElement];
  const isFirst = !shown;
  shown = { name, draw: VIEWS[name](app, parseQuery(parameters)) };
  leaveView();
  redraw();
  if (!isFirst && title !== find("h1")?.textContent) {
    document.getElementById("app").scrollTo(0, 0);
    find("h1")?.focus();
  }
  if (find(".details") && find(".details") !== details) {
    if (!details?.contains(focused)) opener = focused;
    find(".details h2").focus();
  } else if (details && !find(".details")) {
    opener?.focus();
  }
}

const find = (selector) => document.querySelector(selector);

function draw() {
  render(document.getElementById("app"), withSources(signIn ?? frame));
  const warnings = app.mesh?.warnings.length ? `(${app.mesh.warnings.length}) ` : "";
  const title = `${warnings}${find("h1")?.textContent ?? "Console"} · zmesh`;
  if (document.title !== title) document.title = title;
  const rejected = !signIn && usedSources().find((it) => it.error?.status === 401);
  if (rejected) askForToken(rejected.error);
}

function frame() {
  const source = live("mesh", loadMesh, () => MESH_PAUSE_MS);
  [app.mesh, app.caller] = [source.data, source.data?.caller];
  const own = app.mesh?.nodes.find((it) => it.node === app.mesh.node);
  setIncarnation(own?.status?.incarnation);
  const view = source.show(shown.draw);
  const loaded = usedSources().filter((it) => it.isPolled && it.data !== undefined).sort((a, b) => a.time - b.time);
  const stale = loaded.filter((it) => it.staleness);
  return [
    button("Skip to content", () => find("h1")?.focus(), { class: "skip" }),
    sidebar(own, loaded[0], stale.length > 0),
    h("main", { key: shown.name }, stale.length > 0 && banner(stale[0], source), h("div.view", null, view)),
  ];
}

function banner({ staleness, time, data }, mesh) {
  const since = data?.age_ms === null ? "may be old" : `is from ${clock(time)}, ${age(Date.now() - time)} ago`;
  return h("p.banner.critical", { role: "alert" },
    `${sentence(`No current data: ${staleness}`)} What is dimmed ${since}.`,
    mesh.staleness && " Try the console of another node.");
}

function sidebar(own, oldest, isStale) {
  const warnings = app.mesh?.warnings ?? [];
  const item = ([name, title]) =>
    h("a", { href: href(name), "aria-current": name === (SECTIONS[shown.name] ?? shown.name) && "page" },
      title, name === "alerts" && warnings.length > 0 && badge(warnings.length, toneOf(warnings)));
  const section = ([title, items]) => h("div", null, h("p", null, title), Object.entries(items).map(item));
  const old = Date.now() - oldest?.time;
  const [tone, state] = isStale ? ["critical", "Not live"] : old > LIVE_MS ? ["warning", `${age(old)} old`] : ["good", "Live"];
  return h("aside", null,
    h("a.brand", { href: href("overview") }, h("img", { src: "icon.svg", alt: "" }), "zmesh",
      own?.status?.cluster !== "zmesh" && quiet(own?.status?.cluster)),
    h("nav", { "aria-label": "Views" }, MENU.map(section)),
    h("footer", null,
      own && h("p", null, h("span.dot", { class: tone }), `${state} from `, nodeLink(own.node)),
      app.caller && h("p", null, quiet(app.caller.name)),
      token.get() ? button("Sign out", signOut) : button("Sign in", () => askForToken())));
}

/** Loads the page again, so that nothing of the old identity remains. */
function signOut() {
  token.clear();
  location.reload();
}

addEventListener("hashchange", navigate);
addEventListener("keydown", (event) => {
  if (event.key === "Escape" && !find("dialog[open]") && !event.target.closest("form")) find(".details .close")?.click();
});
onRedraw(draw);
navigate();
// Data gets old also while no response arrives.
setInterval(() => document.hidden || redraw(), 500);
