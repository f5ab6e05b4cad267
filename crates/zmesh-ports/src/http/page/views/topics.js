// All topics.

import { h } from "../dom.js";
import { count, rate, size } from "../format.js";
import { filter, groupLink, heading, none, table, topicLink } from "../parts.js";
import { caveat, logSurvey } from "./groups.js";

export function topics(app) {
  const search = filter("Filter by name");
  const list = (log) => [
    table(log.topics.filter((it) => search.matches(it.topic)), (it) => it.topic, [
      ["Topic", (it) => topicLink(it.topic)],
      ["Consumer groups", (it) => it.groups.map(({ name }) => [groupLink(it.topic, name), " "]), "wrap"],
      ["First offset", (it) => count(it.first), "number"],
      ["End offset", (it) => count(it.end), "number"],
      ["Size", (it) => size(it.bytes), "number"],
      ["Appended", (it) => rate(it.figures.appended), "number"],
      ["Scheduled", (it) => count(it.scheduled), "number"],
    ], none(app, "topics")),
    caveat(log),
  ];
  return () => [heading("Topics", search.input), h("section.card", null, logSurvey().show(list))];
}
