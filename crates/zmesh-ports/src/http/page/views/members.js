// The members of the cluster, and their Raft groups.

import { charts } from "../chart.js";
import { age, count, latency, moment, rate, size } from "../format.js";
import { badge, card, heading, nodeLink, quiet, table, toned } from "../parts.js";

export const membersOf = (app) => app.mesh.nodes.filter((it) => it.is_member);

/** Returns a node's last report if it is current. */
export const reportOf = (node) => (node.presence === "up" ? node.status : null);

/** Returns the usage of the store according to any member that is up. */
export const storeOf = (app) => membersOf(app).map((it) => reportOf(it)?.store).find(Boolean);

/** Returns a node's replicas, each with the name of its Raft group as `service`. */
export function replicasOf(node) {
  const { replica, log = [] } = reportOf(node) ?? {};
  const all = log.map((it, at) => ({ ...it, service: `log${at}`, node: node.node }));
  return replica ? [{ ...replica, service: "kv", node: node.node }, ...all] : all;
}

/** Shows whether a node is there, and for how long it has not been. */
export function presence({ presence, is_member, seen_ms_ago, labels, status }) {
  if (presence === "up") {
    const state = "_draining" in labels ? badge("draining", "warning") : badge("up", "good");
    return [state, status?.insecure && [" ", badge("no keys", "warning")]];
  }
  const state = presence === "silent" ? "silent" : is_member ? "down" : "left";
  const since = seen_ms_ago !== null && quiet(` for ${age(seen_ms_ago)}`);
  return [badge(state, is_member ? "critical" : "warning"), since];
}

export function memberTable(members) {
  const leads = (node) => replicasOf(node).filter((it) => it.role === "leader").map((it) => it.service);
  return table(members, (it) => it.node, [
    ["Member", (it) => nodeLink(it.node)],
    ["State", presence],
    ["Zone", (it) => it.labels.zone ?? "–"],
    ["Leads", (it) => leads(it).join(" ") || "–", "wrap"],
    ["Writes", (it) => rate(it.figures.commits), "number"],
    ["Commit p99", (it) => latency(it.figures.commit_p99), "number"],
    ["Sync p99", (it) => latency(it.figures.sync_p99), "number"],
    ["Disk free", (it) => size(it.figures.disk_spare_bytes ?? it.figures.disk_free_bytes), "number"],
    ["Uptime", (it) => age(reportOf(it)?.uptime_seconds * 1000), "number"],
    ["Version", (it) => it.status?.version ?? "–"],
  ], "This node has found no member.");
}

/** Shows each Raft group as its leader reports it, or else as the replica with the highest term. */
function raftTable(members) {
  const rank = (it) => 2 * (it.term ?? -1) + (it.role === "leader");
  const replicas = members.flatMap(replicasOf);
  const best = (service) => replicas.filter((it) => it.service === service).sort((a, b) => rank(b) - rank(a))[0];
  const follower = (it) =>
    [badge(`${it.node}: ${it.active ? `${count(it.lag)} behind` : "no contact"}`, !it.active && "critical"), " "];
  const inSync = (it) => toned(`${it.in_sync.length} of ${it.voters.length}`, it.under_replicated && "warning");
  return table([...new Set(replicas.map((it) => it.service))].map(best), (it) => it.service, [
    ["Raft group", (it) => it.service],
    ["Leader", (it) => (it.leader ? nodeLink(it.leader) : badge("none", "critical"))],
    ["In sync", (it) => (it.role === "leader" ? inSync(it) : "–")],
    ["Followers", (it) => it.followers?.map(follower), "wrap"],
    ["Term", (it) => count(it.term), "number"],
    ["Commit index", (it) => count(it.commit), "number"],
    ["Waiting writes", (it) => count(it.proposals_waiting), "number"],
  ], "No replica responds.");
}

/** Says when the newest verified backup began, if backups are scheduled. */
function backup(members) {
  const states = members.map((it) => it.backup).filter(Boolean);
  const newest = Math.max(0, ...states.map((it) => it.newest_ms));
  return states.length > 0 && quiet(newest ? `last backup ${moment(newest)}` : "no backup yet");
}

export function members(app) {
  const graphs = charts();
  return () => [
    heading("Members", backup(membersOf(app))),
    graphs(
      ["Writes", rate, ["commits", "committed"]],
      ["Commit latency", latency, ["commit_p99", "p99"]],
      ["Store", size, ["store_bytes", `of ${size(storeOf(app)?.bytes_max)}`]],
      ["Lost messages", rate, ["lost", "in the mesh", "critical"]]),
    card("Members", null, memberTable(membersOf(app))),
    card("Raft groups", null, raftTable(membersOf(app))),
  ];
}
