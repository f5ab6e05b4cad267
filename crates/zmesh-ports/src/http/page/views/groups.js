// All consumer groups, those with the highest lag first.

import { h } from "../dom.js";
import { count, duration, rate } from "../format.js";
import { empty, filter, groupLink, heading, table, toned, topicLink } from "../parts.js";

/** Returns each consumer group with its `topic` and the topic's `scheduled` records. */
export function groupsOf(app) {
  const all = app.log?.topics.flatMap(({ topic, scheduled, groups }) =>
    groups.map((group) => ({ ...group, topic, scheduled })));
  // Rows would jump if small differences counted.
  return (all ?? []).sort((a, b) => Math.floor(b.lag / 100) - Math.floor(a.lag / 100));
}

export function groupTable(app, groups) {
  const isBehind = (it) => app.mesh.warnings.some(({ alert, labels }) =>
    alert === "ZmeshGroupBehind" && labels.topic === it.topic && labels.group === it.name);
  return table(groups, (it) => `${it.topic}/${it.name}`, [
    ["Consumer group", (it) => groupLink(it.topic, it.name)],
    ["Topic", (it) => topicLink(it.topic)],
    ["Lag", (it) => toned(count(it.lag), isBehind(it) && "warning"), "number"],
    ["In flight", (it) => count(it.in_flight), "number"],
    ["Retrying", (it) => count(it.available + it.delayed), "number"],
    ["Scheduled", (it) => count(it.scheduled), "number"],
    ["Dead letters", (it) => toned(count(it.dead), it.dead && "warning"), "number"],
    ["Consumers", (it) => toned(count(it.members), it.lag && !it.members && "warning"), "number"],
    ["Processed", (it) => rate(it.figures.acked), "number"],
  ], app.log ? "No consumer groups found." : app.placeholder());
}

/** Says so if the list of topics and consumer groups is incomplete or old. */
export function caveats({ log }) {
  return [
    log?.is_cut && empty("Only the first 1,000 topics and 1,000 consumer groups are listed."),
    log?.age_ms > 10_000 && empty(`The log does not respond: this is ${duration(log.age_ms / 1000)} old.`),
  ];
}

export function groups(app) {
  const search = filter(app, "Filter by group or topic");
  const render = () => [
    heading("Consumer groups", search.input),
    h("section.card", null, groupTable(app, groupsOf(app).filter((it) => search.matches(it.name, it.topic)))),
    caveats(app),
  ];
  return { render };
}
