// The first view: whether anything is wrong, and where to look next.

import { charts } from "../chart.js";
import { h } from "../dom.js";
import { count, latency, plural, rate, size, sum } from "../format.js";
import { card, heading, href, link, quiet, tiles, toned } from "../parts.js";
import { toneOf, warningList } from "./alerts.js";
import { groupTable, groupsOf, logSurvey } from "./groups.js";
import { memberTable, membersOf, storeOf } from "./members.js";
import { serviceTable, servicesOf } from "./services.js";

const ROWS = 5;

export function overview(app) {
  const graphs = charts();
  return () => {
    const [members, services, log] = [membersOf(app), servicesOf(app), logSurvey()];
    const busiest = services.toSorted((a, b) => b.served.length + b.workers.length - a.served.length - a.workers.length);
    return [
      heading("Overview"),
      health(app.mesh.warnings),
      figures(app, members, services, log.staleness ? undefined : log.data),
      graphs(
        ["Requests", rate, ["requests", "handled"], ["errors", "failed", "critical"]],
        ["Writes", rate, ["commits", "committed"]],
        ["Latency, p99", latency, ["commit_p99", "commit"], ["handler_p99", "handler", "second"]],
        ["Consumer lag", count, ["lag", "records"]]),
      card("Consumer groups", link("groups", {}, "All consumer groups"),
        log.show((it) => groupTable(app, groupsOf(it).slice(0, ROWS)))),
      card("Members", link("members", {}, "Raft groups"), memberTable(members)),
      card("Services", link("services", {}, "All services"), serviceTable(busiest.slice(0, ROWS))),
    ];
  };
}

function health(warnings) {
  const title = warnings.length ? plural(warnings.length, "warning") : "Healthy";
  return h("section.card.health", { class: toneOf(warnings), "aria-label": "Health" },
    h("header", null,
      h("h2", { "aria-live": "polite" }, h("span.dot"), title),
      !warnings.length && quiet("None of the ", link("alerts", {}, "alert rules"), " holds.")),
    warnings.length > 0 && warningList(warnings));
}

function figures(app, members, services, log) {
  const groups = groupsOf(log);
  const up = (nodes) => nodes.filter((it) => it.presence === "up").length;
  const [store, dead] = [storeOf(app), sum(groups, (it) => it.dead)];
  const [down, gone] = [members.length - up(members), services.length - up(services)];
  const ofLog = (value) => count(log && (groups.length || !app.caller.is_restricted) ? value : null);
  return tiles(
    ["Members", toned(`${up(members)} of ${members.length}`, down && "critical"),
      down ? `${down} down` : "up", href("members")],
    ["Services", count(up(services)), gone ? `${gone} gone or silent` : "connected", href("mesh")],
    ["Consumer lag", ofLog(sum(groups, (it) => it.lag)), log ? `in ${plural(groups.length, "group")}` : "not known", href("groups")],
    ["Dead letters", toned(ofLog(dead), dead && "warning"), "to requeue or discard", href("groups")],
    ["Keys", count(store?.keys), store && `${size(store.bytes)} of ${size(store.bytes_max)}`, href("keys")]);
}
