// The links to other sites, and the nodes behind them.

import { count } from "../format.js";
import { badge, card, chips, code, empty, heading, nodeLink, quiet, table } from "../parts.js";
import { presence, reportOf } from "./members.js";
import { labelsOf } from "./services.js";

const UPLINKS = {
  connecting: ["connecting", "critical"],
  joined: ["joined", "good"],
  resting: ["refused by every hub", "critical"],
  standing_by: ["standing by"],
};

export function sites(app) {
  return () => {
    const { nodes } = app.mesh;
    const linking = nodes.map(reportOf).filter((it) => it?.uplink || it?.gateways);
    const vias = [...new Set(nodes.map((it) => it.via).filter(Boolean))].sort();
    return [
      heading("Sites"),
      card("Uplinks and hubs in this site", null, linkTable(linking)),
      vias.map((via) => card(`Through ${via}`, null, nodeTable(nodes.filter((it) => it.via === via)))),
      !vias.length && empty("No node of another site is reachable."),
      card("This site", quiet(`as ${app.mesh.node} sees it`), nodeTable(nodes.filter((it) => !it.via))),
    ];
  };
}

function linkTable(reports) {
  return table(reports, (it) => it.node, [
    ["Node", (it) => nodeLink(it.node)],
    ["Uplink", ({ uplink }) => (uplink ? badge(...(UPLINKS[uplink.state] ?? [uplink.state])) : "–")],
    ["Hub", ({ uplink }) => [uplink?.hub && nodeLink(uplink.hub), " ", uplink?.address && code(uplink.address)]],
    ["Outages", (it) => count(it.uplink_outages), "number"],
    ["Hub for", (it) => count(it.gateways), "number"],
  ], "No node of this site has an uplink or is a hub.");
}

function nodeTable(nodes) {
  return table(nodes, (it) => it.node, [
    ["Node", (it) => nodeLink(it.node)],
    ["State", presence],
    ["Labels", (it) => chips(labelsOf(it)), "wrap"],
  ]);
}
