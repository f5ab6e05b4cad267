// The warnings that hold now, and the alert rules behind them.

import { h } from "../dom.js";
import { age, duration, plural } from "../format.js";
import { live } from "../live.js";
import { badge, card, code, heading, href, link, quiet, table } from "../parts.js";

/** The number of cases of one alert that a summary lists. */
const CASES_MAX = 3;

/** Returns the tone of the most severe warning. */
export function toneOf(warnings) {
  if (!warnings.length) return "good";
  return warnings.some((it) => it.severity === "critical") ? "critical" : "warning";
}

/** Lists warnings by alert, critical ones first. */
export function warningList(warnings, casesMax = CASES_MAX) {
  const sorted = warnings.toSorted((a, b) => a.severity.localeCompare(b.severity));
  const entry = (alert) => {
    const cases = warnings.filter((it) => it.alert === alert);
    const [{ severity, next }] = cases;
    return h("li", { key: alert, class: severity },
      badge(severity, severity),
      h("div", null,
        cases.slice(0, casesMax).map(line),
        cases.length > casesMax && h("p", null, link("alerts", {}, `and ${cases.length - casesMax} more`)),
        h("p.quiet", null, next)));
  };
  return h("ul.warnings", null, [...new Set(sorted.map((it) => it.alert))].map(entry));
}

function line({ summary, detail, labels, seconds, is_firing }) {
  return h("p", null,
    h("a", { href: subjectOf(labels) }, summary), detail && quiet(` ${detail}`),
    h("span.since", null, `${is_firing ? "firing" : "pending"} · ${age(seconds * 1000)}`));
}

function subjectOf({ topic, group, instance, reason }) {
  if (topic && reason) return href("jobs", { queue: topic });
  if (group) return href("group", { topic, group });
  return instance ? href("node", { name: instance }) : href("members");
}

export function alerts(app) {
  const state = ({ alert, severity }) => {
    const cases = app.mesh.warnings.filter((it) => it.alert === alert);
    if (!cases.length) return badge("ok", "good");
    return badge(cases.some((it) => it.is_firing) ? "firing" : "pending", severity);
  };
  const list = ({ rules }) => table(rules, (it) => it.alert, [
    ["State", state],
    ["Alert", (it) => it.alert],
    ["Severity", (it) => it.severity],
    ["Fires after", (it) => duration(it.for_seconds * 1000 || null), "number"],
    ["Condition", (it) => code(it.expr), "wrap"],
  ]);
  return () => [
    heading("Alerts", quiet(plural(app.mesh.warnings.length, "warning"))),
    app.mesh.warnings.length > 0 && h("section.card", null, warningList(app.mesh.warnings, 200)),
    card("Rules", quiet("The same as in deploy/alerts.yml"), live("v1/monitor/rules", undefined, () => Infinity).show(list)),
  ];
}
