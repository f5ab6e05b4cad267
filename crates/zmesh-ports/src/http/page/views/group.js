// One consumer group: its progress, and its dead letters with their redrive.

import { PAGE_BYTES, get, path, send } from "../api.js";
import { query } from "../bytes.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { count, duration, moment, plural, rate } from "../format.js";
import { badge, button, card, confirmed, facts, form, heading, href, link, quiet, table, tiles, topicLink } from "../parts.js";
import { warningList } from "./alerts.js";
import { groupsOf } from "./groups.js";
import { recordColumns } from "./topic.js";

const PAGE = 50;

const age = (ms) => duration((ms ?? NaN) / 1000);
const failure = ({ error, time, consumer }) => [h("div", null, error), quiet(`${moment(time)}, ${consumer}`)];

export function group(app, { topic = "", group = "", from = 0 }) {
  const graphs = charts(app, { topic, group });
  const base = () => path`v1/topics/${topic}/groups/${group}`;
  let status, dead, may = [];

  async function load() {
    await graphs.load();
    [status, dead, { may }] = await Promise.all([
      get(base()), get(`${base()}/dead`, { from, limit: PAGE, bytes: PAGE_BYTES }), get("v1/whoami", { topic }),
    ]);
  }

  /** Requeues (POST) or discards (DELETE) one dead letter, or all without an `offset`. */
  async function settle(method, offset) {
    const which = offset === undefined ? `all ${plural(status.dead, "dead letter")}` : `dead letter ${offset}`;
    const [action, done] = method === "POST" ? ["Requeue", "Requeued"] : ["Discard", "Discarded"];
    const isHarmless = method === "POST" && offset !== undefined;
    if (!isHarmless && !(await confirmed(`${action} ${which} of ${group}?`, action))) return;
    await app.act(async () => {
      const selected = query(offset === undefined ? { all: true } : { offsets: offset });
      const { outcomes } = (await send(method, `${base()}/dead${selected}`)).json;
      const total = (outcome) => outcomes.filter((it) => it.outcome === outcome).length;
      const rest = total("full") ? ` ${count(total("full"))} exceed the limit of pending records.` : "";
      return `${done} ${plural(total("done"), "dead letter")}.${rest}`;
    });
  }

  const change = (parameters, done) => app.act(async () => {
    await send("POST", base() + query(parameters));
    return done;
  });

  async function move({ to }) {
    const from = to.trim().toLowerCase();
    const question = `Move ${group} to ${from}? Every record from there on runs again, and earlier ones are skipped.`;
    if (await confirmed(question, "Move")) await change({ from }, `Moved to ${from}.`);
  }

  function controls() {
    const isPaused = status.policy?.is_paused;
    const field = (name, label, props) => h("input", { name, placeholder: label, "aria-label": label, title: label, ...props });
    const configure = (fields) => change(Object.fromEntries(Object.entries(fields).filter((it) => it[1])), "Changed.");
    const toggle = () => change({ paused: String(!isPaused) }, isPaused ? "Resumed." : "Paused.");
    return card("Change", [
      button(isPaused ? "Resume" : "Pause", toggle),
      form({ class: "tools" }, move, field("to", "Offset, first or end", { required: true }), h("button", null, "Move")),
      form({ class: "tools" }, configure,
        field("timeout", "Timeout, such as 2min"), field("tries", "Tries"), field("backoff", "Backoff, such as 5s"),
        h("button", null, "Apply")),
    ]);
  }

  function deadLetters() {
    const actions = (offset, suffix = "") => may.includes("consume") && [
      button(`Requeue${suffix}`, () => settle("POST", offset), { class: suffix && "primary" }),
      button(`Discard${suffix}`, () => settle("DELETE", offset)),
    ];
    const tools = [
      from > 0 && link("group", { topic, group }, "First page"),
      dead.records.length === PAGE && link("group", { topic, group, from: dead.next }, "Next page"),
      status.dead > 0 && actions(undefined, " all"),
    ];
    return card("Dead letters", tools, table(dead.records, (it) => it.offset, [
      ...recordColumns(topic),
      ["Last error", (it) => (it.failure ? failure(it.failure) : "–"), "failure"],
      ["Tries", (it) => count(it.tries), "number"],
      ["Actions", (it) => h("div.tools", null, actions(it.offset)), "number"],
    ], "No dead letters."));
  }

  function render() {
    const surveyed = groupsOf(app).find((it) => it.topic === topic && it.name === group);
    const warnings = app.mesh.warnings.filter(({ labels }) => labels.topic === topic && labels.group === group);
    const it = status ?? surveyed;
    return [
      heading(group, quiet("consumer group of ", topicLink(topic)), status?.policy?.is_paused && badge("paused", "warning")),
      warnings.length > 0 && h("section.card", null, warningList(warnings)),
      tiles(
        ["Lag", count(it?.lag), it && `done below offset ${count(it.floor)}`,
          it && href("topic", { topic, from: it.floor })],
        ["In flight", count(it?.in_flight), it && `with ${plural(it.members, "consumer")}`],
        ["Oldest waiting", age(status?.oldest_waiting_ms), `oldest running: ${age(status?.oldest_running_ms)}`],
        ["Retrying", count(it?.available + it?.delayed), it && `${count(it.delayed)} in backoff`],
        ["Scheduled", count(surveyed?.scheduled), "in the topic", href("topic", { topic })],
        ["Dead letters", count(it?.dead), it && `after ${count(it.options.tries_max)} tries`]),
      graphs.render(
        ["Lag", count, ["lag", "records"]],
        ["Processed", rate, ["acked", "acknowledged"]],
        ["Dead letters", count, ["dead", "records", "critical"]]),
      dead && deadLetters(),
      may.includes("consume") && controls(),
      it && card("Totals and settings", null, totals(it)),
    ];
  }

  return { load, render, section: "groups" };
}

function totals({ counts, options, policy }) {
  return facts(
    ["Acknowledged", count(counts.acked)],
    ["Redelivered", count(counts.redelivered)],
    ["Timed out", count(counts.expired)],
    ["Consumers lost", count(counts.lost)],
    ["Removed before done", count(counts.skipped)],
    ["Ack timeout", duration(options.ack_timeout_ms / 1000)],
    ["Session timeout", duration(options.session_timeout_ms / 1000)],
    ["Ordered by key", policy && (policy.ordered_by_key ? "yes" : "no")]);
}
