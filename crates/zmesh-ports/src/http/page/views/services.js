// The programs in this site of the mesh, with the subjects and the queues that they serve.

import { h } from "../dom.js";
import { count, latency, rate } from "../format.js";
import { card, chips, code, empty, filter, heading, link, nodeLink, none, quiet, table, toned } from "../parts.js";
import { presence } from "./members.js";

const SUBJECTS_SHOWN = 4;

/** Returns the labels that a user has set, as name=value. */
export function labelsOf({ labels }) {
  return Object.entries(labels).filter(([name]) => !name.startsWith("_")).map((it) => it.join("="));
}

const withSubjects = (node) => ({ ...node, served: node.status?.served ?? [], workers: node.status?.workers ?? [] });

export const servicesOf = (app) => app.mesh.nodes.filter((it) => !it.is_member && !it.via).map(withSubjects);

const REASONS = {
  not_listening: "It does not listen. Start it with ZMESH_LISTEN=true.",
  not_discoverable: "Its identity is not discoverable. Give it a token that was created with --discoverable.",
  not_connected: "Its address cannot be dialed. Check NAT and firewalls.",
};

function routes({ status }) {
  if (!status) return quiet("unknown");
  return status.remote?.length ? "some through relays" : "all directly";
}

/** Lists the nodes of its site that a node reaches without a link. */
export function relayTable({ node, relayed, status }) {
  const listed = status?.remote ?? [];
  const rest = relayed > listed.length &&
    empty(`These are ${listed.length} of ${count(relayed)}. To list all, run `, code(`zmesh peers ${node}`), ".");
  return [table(listed, (it) => it.node, [
    ["Peer", (it) => nodeLink(it.node)],
    ["Through", (it) => nodeLink(it.via)],
    ["Relays", (it) => count(it.hops), "number"],
    ["Why", (it) => REASONS[it.reason] ?? quiet("unknown"), "wrap"],
  ], "All its peers in this site are direct."), rest];
}

/** The queues of some workers, as links. */
export function queueLinks(workers) {
  return h("span.chips", null, [...new Set(workers.flatMap((it) => it.queues))].map((queue) => link("jobs", { queue }, code(queue))));
}

export function serviceTable(services) {
  const names = ({ node, workers }) => {
    const others = workers.map((it) => it.name).filter((it) => it !== node);
    return others.length ? [link("node", { name: node }, others.join(", ")), h("div.quiet", null, node)] : nodeLink(node);
  };
  const subjects = ({ served, workers }) => [
    workers.length > 0 && h("div", null, quiet("jobs of "), queueLinks(workers)),
    served.length > 0 && chips(served.slice(0, SUBJECTS_SHOWN)),
    served.length > SUBJECTS_SHOWN && quiet(` and ${served.length - SUBJECTS_SHOWN} more`),
  ];
  return table(services, (it) => it.node, [
    ["Service", names, "name"],
    ["State", presence],
    ["Reaches", routes],
    ["Labels", (it) => chips(labelsOf(it)), "wrap"],
    ["Serves", subjects, "wrap"],
    ["Jobs", (it) => rate(it.figures.jobs), "number"],
    ["Requests", (it) => rate(it.figures.requests), "number"],
    ["Errors", (it) => toned(rate(it.figures.errors), it.figures.errors && "critical"), "number"],
    ["p50", (it) => latency(it.figures.handler_p50), "number"],
    ["p99", (it) => latency(it.figures.handler_p99), "number"],
  ], "No services found.");
}

/** Lists each subject with its servers. Members can serve subjects too, for the clients of a port. */
function subjectTable(app, search) {
  const servers = new Map();
  for (const node of app.mesh.nodes.map(withSubjects)) {
    for (const subject of node.served.filter((it) => search.matches(it, node.node))) {
      if (!servers.has(subject)) servers.set(subject, []);
      if (node.presence === "up") servers.get(subject).push(node.node);
    }
  }
  return table([...servers].sort(([a], [b]) => a.localeCompare(b)), ([subject]) => subject, [
    ["Subject", ([subject]) => code(subject)],
    ["Servers", ([, names]) => toned(count(names.length), !names.length && "critical"), "number"],
    ["Served by", ([, names]) => names.map((name) => [nodeLink(name), " "]), "wrap"],
  ], none(app, "subjects"));
}

export function services(app) {
  const search = filter("Filter by name, subject or queue");
  const matches = (it) => search.matches(it.node, labelsOf(it), it.served, it.workers.flatMap(({ name, queues }) => [name, ...queues]));
  return () => [
    heading("Services", search.input),
    card("Services", null, serviceTable(servicesOf(app).filter(matches))),
    card("Subjects", null, subjectTable(app, search)),
  ];
}
