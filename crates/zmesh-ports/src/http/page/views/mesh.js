// The picture of the mesh: its nodes, their direct and relayed links, and the traffic on those.

import { h } from "../dom.js";
import { age, count, plural, rate } from "../format.js";
import { layout } from "../layout.js";
import { live } from "../live.js";
import { badge, card, empty, filter, heading, href, link, nodeLink, quiet, table } from "../parts.js";
import { query } from "../text.js";
import { presence } from "./members.js";

const LABEL_LENGTH_MAX = 24;
/** The number of lines that are labelled with their rate, and of missing nodes with their name. */
const LABELS_MAX = 6;
/** Pings and the console's own surveys stay below this many messages a second on one link. */
const IDLE_RATE = 8;

const totalOf = ({ rates }) => rates[0] + rates[1];
const shortened = (text) => (text.length > LABEL_LENGTH_MAX ? `${text.slice(0, 12)}…${text.slice(-11)}` : text);
const toneOf = ({ presence, is_member }) => ({ silent: "warning", gone: "gone" })[presence] ?? (is_member ? "accent" : "second");

export function mesh(app, { node: selected }) {
  const search = filter("Highlight by name");
  const select = (name) => link("mesh", { node: name }, name);

  function linkTable({ links, total }) {
    const rows = links.filter((it) => search.matches(it.nodes));
    // The selected node comes first.
    const side = (it, at) => (it.nodes[1] === selected ? 1 - at : at);
    return [
      table(rows, (it) => it.nodes.join(), [
        ["Node", (it) => select(it.nodes[side(it, 0)])],
        ["Peer", (it) => select(it.nodes[side(it, 1)])],
        ["Link", (it) => (it.via ? ["relayed by ", select(it.via)] : "direct")],
        ["Sent", (it) => rate(it.rates[side(it, 0)]), "number"],
        ["Received", (it) => rate(it.rates[side(it, 1)]), "number"],
      ], "No links found."),
      total > links.length && empty(`These are the busiest ${count(links.length)} of ${count(total)}. Select a node for all its links.`),
    ];
  }

  return () => {
    const { nodes } = app.mesh;
    const source = live(`v1/monitor/links${query({ node: selected })}`);
    const own = nodes.find((it) => it.node === selected);
    const silent = nodes.filter((it) => it.presence === "silent");
    const chosen = selected
      ? [nodeLink(selected), own ? presence(own) : badge("not in the mesh", "warning"), link("mesh", {}, "Show all")]
      : quiet(`${plural(nodes.filter((it) => it.presence !== "gone").length, "node")}${source.data ? `, ${plural(source.data.total, "link")}` : ""}`);
    return [
      heading("Mesh", chosen, search.input),
      silent.length > 0 && h("p.banner.warning", { role: "status" },
        `${plural(silent.length, "node")} ${silent.length > 1 ? "are" : "is"} silent, and will be dropped after the ghost timeout: `,
        silent.slice(0, LABELS_MAX).map((it, at) => [at > 0 && ", ", select(it.node), it.seen_ms_ago !== null && ` (${age(it.seen_ms_ago)})`]),
        silent.length > LABELS_MAX && " and others"),
      h("figure.card.picture", { key: "picture" }, picture(nodes, source.data?.links ?? [], selected, search), legend()),
      card(selected ? `Links of ${selected}` : "Links", quiet("messages, the busiest first"), source.show(linkTable)),
    ];
  };
}

function picture(nodes, links, selected, search) {
  const { groups, places, viewBox } = layout(nodes);
  const isAbout = (it) => !selected || it.nodes.includes(selected);
  // A node of another site reports no links. It is reached through a hub or a gateway.
  const isDistant = (it) => it.via && it.via !== it.node && it.presence !== "gone";
  const distant = nodes.filter(isDistant).map((it) => ({ nodes: [it.node, it.via], rates: [0, 0], via: it.via }));
  const known = [...links, ...distant].filter((it) => isAbout(it) && it.nodes.every((name) => places.has(name)));
  const lines = linesOf(known, places, Boolean(selected));
  const peers = new Set(known.flatMap((it) => it.nodes));
  const isFaded = (it) => !search.matches(it.node, it.status?.workers?.map(({ name }) => name) ?? []) ||
    (selected && it.node !== selected && !peers.has(it.node));
  const inGroups = nodes.filter((it) => places.get(it.node).group.nodes.length > 1);
  const isNamed = (it) => it.node === selected || it.presence === "silent" || (!search.isEmpty() && !isFaded(it));
  const discs = groups.filter((it) => it.nodes.length > 1).map(({ x, y, radius }) => h("circle.disc", { cx: x, cy: y, r: radius }));
  const paths = h("g", { key: "lines" }, lines.map(path));
  return h("svg", { viewBox, role: "group", "aria-label": "The nodes and their links" },
    selected ? [h("g", null, discs), paths] : [paths, h("g", null, discs)],
    h("g", { key: "nodes" }, nodes.map((it) => dot(it, places.get(it.node), isFaded(it), it.node === selected))),
    h("g.labels", { key: "labels" },
      groups.map(groupLabel),
      apart(lines.filter((it) => it.isBusy).reverse(), (it) => it.middle, groups).map(({ middle: [x, y], total }) => h("text.rate", { x, y }, rate(total))),
      apart(inGroups.filter(isNamed), ({ node }) => [places.get(node).x, places.get(node).y]).map((it) =>
        h("text.named", { x: places.get(it.node).x, y: places.get(it.node).y - 10, class: toneOf(it) }, shortened(it.node)))));
}

/** Merges the links between two groups into one line, unless `isExact`. The busiest comes last. */
function linesOf(links, places, isExact) {
  const lines = new Map();
  for (const link of links) {
    const ends = link.nodes.map((name) => (isExact ? places.get(name) : places.get(name).group)).sort((a, b) => a.x - b.x || a.y - b.y);
    if (ends[0] === ends[1]) continue;
    const key = [...ends.flatMap((it) => [it.x, it.y]), Boolean(link.via)].join();
    if (!lines.has(key)) lines.set(key, { ...curve(ends, places.get(link.via)), isRelayed: Boolean(link.via), total: 0, links: 0, isBusy: false });
    const line = lines.get(key);
    line.total += totalOf(link);
    line.links++;
    line.isBusy ||= totalOf(link) > IDLE_RATE;
  }
  return [...lines.values()].sort((a, b) => a.isBusy - b.isBusy || a.total - b.total);
}

/** Returns the first items whose labels are clear of each other, and of the `groups`. */
function apart(items, placeOf, groups = []) {
  const taken = groups.map(({ x, y }) => [x, y]);
  return items.filter((item) => {
    const [x, y] = placeOf(item);
    const isClear = taken.every(([otherX, otherY]) => Math.abs(x - otherX) > 55 || Math.abs(y - otherY) > 26);
    return isClear && taken.push([x, y]);
  }).slice(0, LABELS_MAX);
}

/** A relayed link bends towards its relay. */
function curve([from, to], relay) {
  const center = [(from.x + to.x) / 2, (from.y + to.y) / 2];
  const control = relay ? [relay.x, relay.y] : center;
  return { d: `M${from.x},${from.y}Q${control} ${to.x},${to.y}`, middle: center.map((it, at) => (it + control[at]) / 2) };
}

function path({ d, isRelayed, isBusy, total, links }) {
  const width = isBusy ? (1.2 * Math.log10(total)).toFixed(1) : 1;
  return h("path.link", { d, "stroke-width": width, class: [isRelayed && "relayed", isBusy && "busy"].filter(Boolean).join(" ") },
    h("title", null, `${plural(links, isRelayed ? "relayed link" : "direct link")}, ${rate(total)}`));
}

function dot(node, { x, y, radius, group }, isFaded, isSelected) {
  const state = node.presence === "up" && !node.status && !node.via ? "not surveyed yet" : node.presence;
  const classes = [toneOf(node), isFaded && "faded", isSelected && "selected"].filter(Boolean).join(" ");
  // The table of links leads the keyboard to the nodes of a group.
  const props = { key: node.node, href: href("mesh", { node: isSelected ? null : node.node }), tabindex: group.nodes.length > 1 && -1 };
  return h("a.node", { ...props, class: classes },
    h("title", null, `${node.node}: ${state}`),
    h("circle", { cx: x, cy: y, r: node.presence === "silent" || isSelected ? Math.max(radius, 6) : radius }));
}

function groupLabel({ label, nodes, x, y, radius }) {
  const [node] = nodes;
  const note = nodes.length > 1 ? `× ${count(nodes.filter((it) => it.presence !== "gone").length)}`
    : node.presence !== "up" ? node.presence
    : node.via ? "other site" : node.status?.replica?.role === "leader" ? "leader" : node.status?.workers && "worker";
  return h("text", { x, y: y < -1 ? y - radius - 7 : y + radius + 16 }, shortened(label), note && h("tspan", null, ` ${note}`));
}

function legend() {
  const node = (tone, text) => h("span", null, h("span.dot", { class: tone }), text);
  const line = (kind, text) => h("span", null,
    h("svg", { viewBox: "0 -4 24 8", "aria-hidden": "true" }, h("path.link", { d: "M0,0H24", class: kind, "stroke-width": 2 })), text);
  return h("figcaption", null,
    node("accent", "member"), node("second", "other node"), node("warning", "silent"), node("gone", "gone"),
    line(null, "direct link"), line("relayed", "relayed link"), line("busy", "messages a second"));
}
