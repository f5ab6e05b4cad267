// All topics.

import { h } from "../dom.js";
import { count, rate, size } from "../format.js";
import { filter, groupLink, heading, table, topicLink } from "../parts.js";
import { caveats } from "./groups.js";

export function topics(app) {
  const search = filter(app, "Filter by name");
  const render = () => [
    heading("Topics", search.input),
    h("section.card", null,
      table(app.log?.topics.filter((it) => search.matches(it.topic)) ?? [], (it) => it.topic, [
        ["Topic", (it) => topicLink(it.topic)],
        ["Consumer groups", (it) => it.groups.map(({ name }) => [groupLink(it.topic, name), " "]), "wrap"],
        ["First offset", (it) => count(it.first), "number"],
        ["End offset", (it) => count(it.end), "number"],
        ["Size", (it) => size(it.bytes), "number"],
        ["Appended", (it) => rate(it.figures.appended), "number"],
        ["Scheduled", (it) => count(it.scheduled), "number"],
      ], app.log ? "No topics found." : app.placeholder())),
    caveats(app),
  ];
  return { render };
}
