// All consumer groups, those with the highest lag first.

import { get } from "../api.js";
import { h } from "../dom.js";
import { count, rate } from "../format.js";
import { live } from "../live.js";
import { empty, filter, groupLink, heading, none, table, toned, topicLink } from "../parts.js";

/** The source of all topics with their consumer groups. */
export function logSurvey() {
  return live("topics", async () => {
    const log = await get("v1/monitor/topics");
    if (log.age_ms === null && !log.topics.length) throw new Error("no quorum of the log responds, or this site has no log");
    return log;
  });
}

/** Returns each consumer group with its `topic` and the topic's `scheduled` records. */
export function groupsOf(log) {
  const all = log?.topics.flatMap(({ topic, scheduled, groups }) =>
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
  ], none(app, "consumer groups"));
}

/** Says so if the list of topics and consumer groups is incomplete. */
export const caveat = (log) => log.is_cut && empty("Only the first 1,000 topics and 1,000 consumer groups are listed.");

export function groups(app) {
  const search = filter("Filter by group or topic");
  const list = (log) => [groupTable(app, groupsOf(log).filter((it) => search.matches(it.name, it.topic))), caveat(log)];
  return () => [heading("Consumer groups", search.input), h("section.card", null, logSurvey().show(list))];
}
