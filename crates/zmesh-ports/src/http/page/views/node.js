// One member or service: its graphs, subjects, replicas and lost messages.

import { charts } from "../chart.js";
import { h } from "../dom.js";
import { age, count, latency, rate, size } from "../format.js";
import { badge, card, chips, code, empty, facts, heading, link, nodeLink, table } from "../parts.js";
import { warningList } from "./alerts.js";
import { presence, replicasOf, reportOf } from "./members.js";
import { labelsOf, queueLinks, relayTable } from "./services.js";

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
  rejected: "Rejected on arrival: see the node's log output.",
  replies_dropped_full: "A caller does not read its replies.",
  requests_lost: "A peer left before it replied.",
  requests_timed_out: "Requests timed out: check whether the handler is slow.",
  ticks_lost: "Ticks were lost with a connection.",
  ticks_refused_full: "Ticks were rejected because the queue was full.",
  unhandled_ticks: "These ticks have no handler: check the subject.",
};

export function node(app, { name = "" }) {
  const graphs = charts({ node: name });
  return () => {
    const it = app.mesh.nodes.find((it) => it.node === name);
    if (!it) return [heading(name), empty("This node is not in the mesh.")];
    const warnings = app.mesh.warnings.filter(({ labels }) => labels.instance === name);
    return [
      heading(name, presence(it), link("mesh", { node: name }, "Show its links")),
      warnings.length > 0 && h("section.card", null, warningList(warnings)),
      h("section.card", null, details(it)),
      it.status?.workers && card("Workers", null, workerTable(it.status.workers)),
      it.via ? empty("This node is in another site. The console of that site has its figures.") : graphs(
        it.status?.workers && ["Jobs", rate, ["jobs", "attempts"]],
        ["Requests", rate, ["requests", "handled"], ["errors", "failed", "critical"]],
        ["Handler latency", latency, ["handler_p99", "p99"], ["handler_p50", "p50", "second"]],
        ["Messages", rate, ["received", "received"], ["sent", "sent", "second"]],
        ["Lost messages", rate, ["lost", "lost", "critical"]],
        ...(it.is_member ? [
          ["Writes as leader", rate, ["commits", "committed"]],
          ["Commit latency", latency, ["commit_p99", "p99"], ["commit_p50", "p50", "second"]],
          ["Sync latency", latency, ["sync_p99", "p99"], ["sync_p50", "p50", "second"]],
          ["Disk", size, ["disk_spare_bytes", "free"], ["disk_free_bytes", "with the reserve", "second"]],
        ] : [])),
      it.is_member && card("Replicas", null, replicaTable(replicasOf(it))),
      it.status?.unlinked.length > 0 && card("Missing links", null, unlinkedTable(it.status.unlinked)),
      it.status && card("Relayed peers", null, relayTable(it)),
      it.status && card("Lost messages", null, lossTable(it)),
    ];
  };
}

function details(node) {
  const { status, via } = node;
  return facts(
    ["Address", status && code(status.address ?? "dials only")],
    ["Reached through", via && nodeLink(via)],
    ["Version", status?.version],
    ["Transport", status && `${status.transport}, ${status.encrypted ? "encrypted" : "not encrypted"}`],
    ["Uptime", reportOf(node) && age(status.uptime_seconds * 1000)],
    ["Requests in flight", reportOf(node)?.in_flight],
    ["Labels", labelsOf(node).length > 0 && chips(labelsOf(node))],
    ["Serves", status?.served.length > 0 && chips(status.served)]);
}

function workerTable(workers) {
  return table(workers, (it) => `${it.name} ${it.queues}`, [
    ["Worker", (it) => it.name, "name"],
    ["Queues", (it) => queueLinks([it]), "wrap"],
    ["Concurrency", (it) => count(it.concurrency), "number"],
  ]);
}

function replicaTable(replicas) {
  return table(replicas, (it) => it.service, [
    ["Raft group", (it) => it.service],
    ["Role", (it) => (it.role ? badge(it.role, it.role === "leader" && "accent") : badge(it.phase, "critical"))],
    ["Leader", (it) => (it.leader ? nodeLink(it.leader) : "–")],
    ["Term", (it) => count(it.term), "number"],
    ["Commit index", (it) => count(it.commit), "number"],
    ["Not applied", (it) => count(it.commit - it.applied), "number"],
    ["Snapshot", (it) => size(it.snapshot_bytes), "number"],
  ], "The member does not respond.");
}

function unlinkedTable(unlinked) {
  return table(unlinked, (it) => it.address, [
    ["Address", (it) => code(it.address)],
    ["Last attempt", (it) => it.cause, "wrap"],
  ]);
}

function lossTable({ status, figures }) {
  const meaning = (cause) => (Object.hasOwn(CAUSES, cause) ? CAUSES[cause] : "");
  return table(Object.entries(status.drops), ([cause]) => cause, [
    ["Cause", ([cause]) => code(cause)],
    ["Since the start", ([, total]) => count(total), "number"],
    ["Now", ([cause]) => rate(figures[`lost.${cause}`]), "number"],
    ["Meaning", ([cause]) => meaning(cause.split(".")[0]), "wrap"],
  ], "Nothing was lost.");
}
