// The console: polls this node twice a second for the status of the mesh, and displays it.
//
// Data from the mesh is only ever inserted as text, never as HTML.
"use strict";

const POLL_INTERVAL_MS = 500;
const LAG_MAX = 1000;
const $ = (id) => document.getElementById(id);
let before = new Map();
let timer;

/** The meaning of each cause of loss, and its remedy. */
const CAUSES = {
  dropped_full: "A queue was full: a peer reads too slowly.",
  dropped_malformed: "Malformed data arrived: is another program using the port?",
  dropped_not_connected: "The connection was lost before a message was sent.",
  expired: "Messages arrived after their deadline: raise timeouts, or check the load.",
  handler_panics: "A handler panicked: see the node's log output.",
  handlers_busy: "Handlers are overloaded: run them on more nodes, or send less.",
  handshakes_failed: "A peer's key is not on the allow-list: see zmesh key allow.",
  late_replies: "Replies arrived after the caller stopped waiting.",
  lost_on_links: "Messages were lost with a connection.",
  misrouted_replies: "A reply came from the wrong node.",
  over_rate: "A peer sends more than limits.peer_rate allows.",
  replies_dropped_full: "A caller does not read its replies.",
  requests_lost: "A peer left before it replied.",
  requests_timed_out: "Requests timed out: check whether the handler is slow.",
  ticks_lost: "Ticks were lost with a connection.",
  ticks_refused_full: "Ticks were rejected because the queue was full.",
  unhandled_ticks: "These ticks have no handler: check the subject.",
};

/** Creates an element with the given attributes and children. */
function make(name, attributes = {}, ...inner) {
  const svg = ["circle", "g", "line", "rect", "text", "title"].includes(name);
  const element = svg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(key, value);
    else if (value !== undefined) element.setAttribute(key, value);
  }
  element.append(...inner.map((it) => (it instanceof Node ? it : String(it))));
  return element;
}

async function getJson(path) {
  const token = sessionStorage.getItem("token");
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  // Relative to the console, which a proxy may serve under a sub-path.
  const answer = await fetch(`.${path}`, { headers, signal: AbortSignal.timeout(10000) });
  const json = await answer.json();
  if (answer.ok) return json;
  throw Object.assign(new Error([json.message, json.next].filter(Boolean).join(": ")), { status: answer.status });
}

/** Returns a node's replicas with their service names. */
function replicas(node) {
  const log = node.log.map((replica, group) => [`log${group}`, replica]);
  return node.replica ? [["kv", node.replica], ...log] : log;
}

const leads = (node) => replicas(node).filter(([, it]) => it.role === "leader").map(([name]) => name);
const number = (value) => value.toLocaleString(undefined, { maximumFractionDigits: value < 10 ? 1 : 0 });
const sum = (values) => values.reduce((all, value) => all + value, 0);

function time(seconds) {
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= length) return `${Math.floor(seconds / length)} ${unit}`;
  }
  return `${Math.floor(seconds)} s`;
}

/** Returns the current problems, each with its next step. */
function problems({ nodes, silent, store }, rates) {
  const found = silent.map((name) => ["bad", `${name} is not responding`,
    "Check its process and its log output: systemctl status zmesh, journalctl -u zmesh."]);
  if (store?.is_full) {
    found.push(["bad", `The store is full: ${number(store.bytes)} of ${number(store.limits.bytes_max)} bytes`,
      "Writes that need space are rejected. Delete keys, or raise the limit: zmesh kv limits."]);
  }
  for (const node of nodes) {
    for (const [service, it] of replicas(node)) {
      const report = (kind, what, next) => {
        // A problem shared by several replicas of a node is reported once.
        const same = found.find((it) => it.node === node && it.what === what);
        if (same) same.services.push(service);
        else found.push(Object.assign([kind, "", next], { node, what, services: [service] }));
      };
      if (it.phase === "stopped") report("bad", `has stopped: ${it.reason}`, "Check its log output, then: zmesh repair DATA_DIR.");
      if (it.phase === "doubtful") report("bad", "may have lost writes and is waiting for a leader", "Start the other members.");
      if (it.phase === "forming") report("warn", `is waiting for ${it.missing.join(", ") || "a cluster"}`, "Start the missing nodes.");
      if (it.phase !== "running") continue;
      if (!it.leader) report("bad", "has no leader, so nothing can be written", "A majority of the members must be up and connected.");
      if (!it.has_room) report("bad", "is out of disk space", "Free up disk space, or delete unused topics and keys.");
      if (it.damage) report("bad", `has a damaged file: ${it.damage}`, "Replace the disk, then: zmesh member replace.");
      if (it.divergence) report("bad", "has diverged from the other members", "zmesh check shows which member is correct; replace the diverged one.");
      for (const other of it.followers) {
        if (silent.includes(other.node)) continue;
        if (!other.active) report("bad", `has lost contact with ${other.node}`, "Check that the node is running and reachable.");
        else if (other.lag > LAG_MAX) report("warn", `is ${number(other.lag)} entries ahead of ${other.node}`, "It catches up automatically unless its disk or network is too slow.");
      }
    }
    if (node.insecure) found.push(["warn", `${node.node} accepts unauthenticated peers`, "Set up keys: zmesh key new."]);
    const lost = rates.get(node.node)?.lost ?? 0;
    if (lost > 0) found.push(["warn", `${node.node} is losing ${number(lost)} messages per second`, "See the causes below."]);
  }
  for (const it of found) {
    if (it.what) it[1] = `${it.node.node}: ${it.what} (${it.services.join(", ")})`;
  }
  return found;
}

/** Returns each node's per-second rates since the previous poll. */
function measure(nodes) {
  const rates = new Map();
  const now = new Map();
  for (const node of nodes) {
    const lost = sum(Object.values(node.drops));
    now.set(node.node, { ...node, lost });
    const old = before.get(node.node);
    const seconds = old && old.incarnation === node.incarnation ? node.uptime_seconds - old.uptime_seconds : 0;
    if (seconds <= 0) continue;
    const per = (a, b) => Math.max(0, a - b) / seconds;
    const drops = Object.entries(node.drops).map(([cause, count]) => [cause, per(count, old.drops[cause] ?? 0)]);
    const millis = Object.entries(node.latencies).map(([work, it]) =>
      [work, 1000 * (it.seconds - old.latencies[work]?.seconds) / (it.count - old.latencies[work]?.count)]);
    rates.set(node.node, { received: per(node.received, old.received), sent: per(node.sent, old.sent),
      lost: per(lost, old.lost), drops: new Map(drops), millis: new Map(millis) });
  }
  before = now;
  return rates;
}

/** Groups the nodes of other sites by the node through which they are reached. */
function sites(reachable) {
  const behind = new Map();
  for (const remote of reachable) (behind.get(remote.via) ?? behind.set(remote.via, []).get(remote.via)).push(remote);
  return [...behind].sort(([a], [b]) => a.localeCompare(b));
}

const short = (name) => (name.length > 18 ? `${name.slice(0, 17)}…` : name);

/** Draws a box for the nodes behind `via`. Boxes are laid out in rows of three below the mesh. */
function site([via, nodes], at, place) {
  const [x, y] = [[0, -132, 132][at % 3], 170 + 56 * Math.floor(at / 3)];
  const [x1, y1] = place.get(via);
  const zones = [...new Set(nodes.map((it) => it.labels.zone).filter(Boolean))];
  const names = nodes.map((it) => it.node).join(", ");
  return make("g", { class: "site" }, make("title", {}, names), make("line", { x1, y1, x2: x, y2: y - 18 }),
    make("rect", { x: x - 62, y: y - 18, width: 124, height: 42, rx: 8 }),
    make("text", { x, y }, short(zones.join(", ") || names)),
    make("text", { x, y: y + 14, class: "small" }, short(`${nodes.length} behind ${via}`)));
}

function map({ nodes, silent, reachable }) {
  const remote = sites(reachable);
  const uplinks = nodes.flatMap((node) => node.peers).filter((peer) => peer.labels["_site.uplink"]);
  const here = [...[...nodes, ...uplinks].map((it) => it.node), ...silent].sort();
  // Nodes with routes to other sites come first, which places them at the bottom.
  const names = [...new Set([...remote.map(([via]) => via), ...here])];
  const place = new Map(names.map((name, at) => {
    const angle = (at / names.length) * 2 * Math.PI + Math.PI / 2;
    const spread = names.length > 1 ? 1 : 0;
    return [name, [Math.cos(angle) * 140 * spread, Math.sin(angle) * 95 * spread]];
  }));
  const drawn = remote.map((it, at) => site(it, at, place));
  $("map").setAttribute("viewBox", `-200 -150 400 ${300 + 56 * Math.ceil(remote.length / 3)}`);
  for (const node of nodes) {
    for (const peer of node.peers) {
      if (!place.has(peer.node) || peer.node < node.node && nodes.some((it) => it.node === peer.node)) continue;
      const [[x1, y1], [x2, y2]] = [place.get(node.node), place.get(peer.node)];
      drawn.push(make("line", { x1, y1, x2, y2 }));
    }
  }
  for (const [name, [x, y]] of place) {
    const node = nodes.find((it) => it.node === name);
    const led = node ? leads(node) : [];
    const others = node ? node.peers.filter((peer) => !place.has(peer.node)).length : 0;
    const below = node ? [led.length ? `leads ${led.length}` : "", others ? `${others} clients` : ""] :
      [silent.includes(name) ? "silent" : "remote site"];
    drawn.push(make("g", { class: silent.includes(name) ? "bad" : led.length ? "leads" : "" }, make("title", {}, name),
      make("circle", { cx: x, cy: y, r: 13 }),
      make("text", { x, y: y + 28 }, short(name)),
      make("text", { x, y: y + 41, class: "small" }, below.filter(Boolean).join(", "))));
  }
  $("map").replaceChildren(...drawn);
}

/** Returns the unresponsive nodes, including members that have left and so are not peers. */
function unresponsive({ nodes, silent }) {
  const members = nodes.flatMap((node) => replicas(node).flatMap(([, it]) => [...it.voters ?? [], ...it.learners ?? []]));
  const responding = new Set(nodes.map((node) => node.node));
  return [...new Set([...silent, ...members])].filter((name) => !responding.has(name)).sort();
}

function show(mesh) {
  mesh.silent = unresponsive(mesh);
  const rates = measure(mesh.nodes);
  $("mesh").textContent = mesh.nodes[0].cluster;
  const found = problems(mesh, rates);
  const lines = found.length ? found : [["good", "Healthy", ""]];
  const health = lines.map(([kind, what, next]) => make("li", { class: kind }, make("b", {}, what), next));
  // Keep an unchanged list, so that screen readers do not announce it again.
  const [old, now] = [$("health"), make("ul", {}, ...health)];
  if (old.innerHTML !== now.innerHTML) old.replaceChildren(...health);
  map(mesh);
  const lag = new Map();
  for (const node of mesh.nodes) {
    for (const [, it] of replicas(node)) {
      for (const other of it.followers ?? []) lag.set(other.node, (lag.get(other.node) ?? 0) + other.lag);
    }
  }
  $("nodes").replaceChildren(...mesh.nodes.map((node) => {
    const rate = rates.get(node.node);
    const per = (name) => (rate ? number(rate[name]) : "…");
    const took = (work) => (Number.isFinite(rate?.millis.get(work)) ? rate.millis.get(work).toFixed(2) : "-");
    const cells = [leads(node).join(" ") || "-", number(lag.get(node.node) ?? 0), per("received"), per("sent"),
      per("lost"), ...["commit", "sync", "handler"].map(took),
      number(sum(node.peers.map((peer) => peer.queued))), time(node.uptime_seconds)];
    return make("tr", {}, make("th", { scope: "row" }, node.node), ...cells.map((cell) => make("td", {}, cell)));
  }));
  const causes = new Map();
  for (const node of mesh.nodes) {
    for (const [cause, count] of Object.entries(node.drops)) {
      const [all, per] = causes.get(cause) ?? [0, 0];
      causes.set(cause, [all + count, per + (rates.get(node.node)?.drops.get(cause) ?? 0)]);
    }
  }
  const lost = [...causes].filter(([, [all]]) => all > 0).sort(([, a], [, b]) => b[1] - a[1] || b[0] - a[0]);
  $("drops").replaceChildren(...(lost.length ? lost.map(([cause, [all, per]]) => make("tr", {},
    make("th", { scope: "row" }, cause), make("td", {}, number(all)), make("td", {}, number(per)),
    make("td", {}, CAUSES[cause] ?? (cause.startsWith("rejected.") ? "Rejected on arrival: see the node's log output." : "")))) :
    [make("tr", {}, make("td", { colspan: 4 }, "Nothing was lost."))]));
}

async function refresh() {
  clearTimeout(timer);
  try {
    const mesh = await getJson("/v1/status?all");
    $("login").hidden = true;
    $("content").hidden = false;
    show(mesh);
    $("state").textContent = "live";
    $("state").className = "";
  } catch (error) {
    if (error.status === 401) return login(error);
    $("state").textContent = `This node is not responding: is it running? (${error.message})`;
    $("state").className = "bad-text";
  }
  // Stop polling while the tab is hidden.
  if (!document.hidden) timer = setTimeout(refresh, POLL_INTERVAL_MS);
}

function login(error) {
  $("login-error").textContent = sessionStorage.getItem("token") ? error.message : "";
  sessionStorage.removeItem("token");
  $("content").hidden = true;
  $("login").hidden = false;
  $("state").textContent = "";
  $("token").focus();
}

function reveal(title, text) {
  $("shown-title").textContent = title;
  $("value").textContent = text;
  $("shown").hidden = false;
  $("shown").focus();
}

/** Creates a list item that calls `open` when clicked. */
function row(name, details, open) {
  const click = () => open().catch((error) => reveal(name, error.message));
  return make("li", {}, make("button", { type: "button", click }, name, " ", make("small", {}, details)));
}

/** Percent-encodes text or base64-encoded bytes for a URL. */
function quoted(text, encoding) {
  if (encoding !== "base64") return encodeURIComponent(text);
  return [...atob(text)].map((it) => `%${it.charCodeAt(0).toString(16).padStart(2, "0")}`).join("");
}

/** Returns a key's type, revision and TTL. */
function details(key) {
  const ttl = key.ttl_ms === undefined ? [] : [`expires in ${time(key.ttl_ms / 1000)}`];
  return [key.type, `revision ${key.revision}`, ...ttl].join(", ");
}

async function keys(path, isMore) {
  const list = $("keys");
  try {
    const page = await getJson(path);
    const rows = page.keys.map((key) => row(key.key, details(key), async () => {
      if (key.type !== "string") return reveal(key.key, `A ${key.type} of length ${number(key.length)}: read it through the Redis port.`);
      const found = await getJson(`/v1/keys/${quoted(key.key, key.key_encoding)}`);
      reveal(found.key, found.value);
    }));
    if (!isMore) list.replaceChildren();
    list.append(...(rows.length || isMore ? rows : [make("li", {}, "None found.")]));
    $("more-keys").hidden = !page.next;
    $("more-keys").onclick = () => keys(page.next, true);
  } catch (error) {
    list.replaceChildren(make("li", { class: "bad-text" }, error.message));
  }
}

async function topics() {
  try {
    const page = await getJson("/v1/topics");
    const rows = page.topics.map((topic) => row(topic.topic, `${number(topic.end - topic.first)} records`, async () => {
      const from = Math.max(topic.first, topic.end - 50);
      const { records } = await getJson(`/v1/topics/${quoted(topic.topic)}/records?from=${from}&limit=1000`);
      const line = (it) => `${it.offset}  ${new Date(it.timestamp).toISOString()}  ${it.key ?? "-"}  ${it.value}`;
      reveal(`${topic.topic}: latest records`, records.slice(-50).map(line).join("\n"));
    }));
    $("topics").replaceChildren(...(rows.length ? rows : [make("li", {}, "None found.")]));
  } catch (error) {
    $("topics").replaceChildren(make("li", { class: "bad-text" }, error.message));
  }
}

$("login").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value.trim());
  $("token").value = "";
  refresh();
});
$("find-keys").addEventListener("submit", (event) => {
  event.preventDefault();
  keys(`/v1/keys?keys_only=true&limit=100&prefix=${encodeURIComponent($("prefix").value)}`, false);
});
$("find-topics").addEventListener("click", topics);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
refresh();
