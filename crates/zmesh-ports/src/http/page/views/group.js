// One consumer group: its progress, and its dead letters with their redrive.

import { actionButton, actionForm, submitButton } from "../actions.js";
import { PAGE_BYTES, get, path } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { age, count, duration, moment, plural, rate } from "../format.js";
import { live } from "../live.js";
import { cursorPager } from "../paging.js";
import { badge, card, facts, heading, href, input, link, quiet, table, tiles, topicLink } from "../parts.js";
import { query } from "../text.js";
import { warningList } from "./alerts.js";
import { groupsOf, logSurvey } from "./groups.js";
import { offsetOf, recordColumns, recordDetails } from "./records.js";

const PAGE = 50;
/** The offsets in one request, whose address a proxy must accept. */
const OFFSETS_SENT = 400;
const OFFSETS_READ = 10_000;
const REQUEUE = { method: "POST", label: "Requeue", done: "Requeued" };
const DISCARD = { method: "DELETE", label: "Discard", done: "Discarded" };

const failure = ({ error, time, consumer }) => [h("div", null, error), quiet(`${moment(time)}, ${consumer}`)];

export function group(app, { topic = "", group = "", from, at, offset }) {
  const graphs = charts({ topic, group });
  const base = path`v1/topics/${topic}/groups/${group}`;

  async function loadStatus() {
    const [status, { may }] = await Promise.all([get(base), get("v1/whoami", { topic })]);
    return { ...status, may };
  }

  async function loadDead() {
    const page = await get(`${base}/dead`, { from, limit: PAGE, bytes: PAGE_BYTES, decode: true });
    const following = page.records.length && (await get(`${base}/dead`, { from: page.next, limit: 1, records: false }));
    return { ...page, next: following.records?.length ? page.next : null };
  }

  async function deadOffsets() {
    const offsets = [];
    for (let next = 0; ; ) {
      const page = await get(`${base}/dead`, { from: next, limit: OFFSETS_READ, records: false });
      offsets.push(...page.records.map((it) => it.offset));
      if (page.records.length < OFFSETS_READ) return offsets;
      next = page.next;
    }
  }

  /** Requeues or discards exactly these dead letters. */
  async function settle(action, { method, done }, offsets) {
    const totals = { done: 0, full: 0, stale: 0 };
    for (let start = 0; start < offsets.length; start += OFFSETS_SENT) {
      if (start > 0) action.progress(`${done} ${count(totals.done)} of ${plural(offsets.length, "dead letter")}.`);
      const part = offsets.slice(start, start + OFFSETS_SENT).join();
      const { json } = await action.send(method, `${base}/dead?offsets=${part}`);
      json.outcomes.forEach((it) => totals[it.outcome]++);
    }
    return [
      `${done} ${plural(totals.done, "dead letter")}.`,
      totals.stale > 0 && `Skipped ${count(totals.stale)}, which somebody else had requeued or discarded.`,
      totals.full > 0 && `Skipped ${count(totals.full)}, because the consumer group is at its limit of pending records.`,
    ].filter(Boolean).join(" ");
  }

  const settleOne = (kind, offset) => actionButton(kind.label, async (action) => {
    if (kind === DISCARD) await action.confirm(`Discard the dead letter ${offset} of ${group}? It will not run again.`, "Discard");
    return settle(action, kind, [offset]);
  });

  const settleAll = (kind) => actionButton(`${kind.label} all`, async (action) => {
    const offsets = await deadOffsets();
    if (!offsets.length) throw new Error(`${group} has no dead letters`);
    await action.confirm(`${kind.label} the ${plural(offsets.length, "dead letter")} that ${group} has now?`, kind.label);
    return settle(action, kind, offsets);
  }, { class: kind === REQUEUE && "primary" });

  async function move(action, { to }) {
    const from = await offsetOf(topic, to);
    const question = `Move ${group} to offset ${count(from)}? Every record from there on runs again, and earlier ones are skipped.`;
    await action.confirm(question, "Move");
    await action.send("POST", base + query({ from }));
    return `Moved ${group} to offset ${count(from)}.`;
  }

  async function configure(action, fields) {
    const given = Object.entries(fields).filter(([, value]) => value.trim());
    if (!given.length) throw new Error("enter a timeout, a number of tries or a backoff");
    await action.send("POST", base + query(Object.fromEntries(given)));
    const { options, policy } = await get(base);
    return `${group} now has a timeout of ${duration(options.ack_timeout_ms)}, ${count(options.tries_max)} tries, ` +
      `and a backoff of ${duration(policy.backoff.initial_ms)}.`;
  }

  function controls({ policy }) {
    const [label, done] = policy.is_paused ? ["Resume", "Resumed"] : ["Pause", "Paused"];
    const toggle = (action) => action.send("POST", base + query({ paused: !policy.is_paused })).then(() => `${done} ${group}.`);
    return card("Change", actionButton(label, toggle), h("div.fields", null,
      actionForm({ class: "tools" }, move, input("to", "Offset, first or end", { required: true }), submitButton("Move")),
      actionForm({ class: "tools" }, configure,
        input("timeout", "Timeout, such as 2m"), input("tries", "Tries"), input("backoff", "Backoff, such as 5s"),
        submitButton("Apply"))));
  }

  function deadLetters({ dead, may }) {
    const source = live(`dead ${base} ${from}`, loadDead);
    const mayChange = may.includes("consume");
    const page = { shown: source.data?.records.length, next: source.data?.next, total: dead };
    const tools = [
      (dead > 0 || from) && cursorPager((position) => href("group", { topic, group, ...position }), { from, at }, page),
      dead > 0 && mayChange && [settleAll(REQUEUE), settleAll(DISCARD)],
    ];
    return card("Dead letters", tools, source.show(({ records }) => table(records, (it) => it.offset, [
      ...recordColumns((offset) => link("group", { topic, group, from, at, offset }, offset)),
      ["Last error", (it) => (it.failure ? failure(it.failure) : "–"), "error"],
      ["Tries", (it) => count(it.tries), "number"],
      ["Actions", (it) => mayChange && h("div.tools", null, settleOne(REQUEUE, it.offset), settleOne(DISCARD, it.offset)), "number"],
    ], from ? "No further dead letters." : "No dead letters.")));
  }

  function content(it) {
    const surveyed = groupsOf(logSurvey().data).find((it) => it.topic === topic && it.name === group);
    const warnings = app.mesh.warnings.filter(({ labels }) => labels.topic === topic && labels.group === group);
    return [
      warnings.length > 0 && h("section.card", null, warningList(warnings)),
      tiles(
        ["Lag", count(it.lag), `done below offset ${count(it.floor)}`, href("topic", { topic, from: it.floor })],
        ["In flight", count(it.in_flight), `with ${plural(it.members, "consumer")}`],
        ["Oldest waiting", age(it.oldest_waiting_ms), `oldest running: ${age(it.oldest_running_ms)}`],
        ["Retrying", count(it.available + it.delayed), `${count(it.delayed)} in backoff`],
        ["Scheduled", count(surveyed?.scheduled), "in the topic", href("topic", { topic })],
        ["Dead letters", count(it.dead), `after ${plural(it.options.tries_max, "attempt")}`]),
      graphs(
        ["Lag", count, ["lag", "records"]],
        ["Processed", rate, ["acked", "acknowledged"]],
        ["Dead letters", count, ["dead", "records", "critical"]]),
      deadLetters(it),
      it.may.includes("consume") && controls(it),
      card("Totals and settings", null, totals(it)),
    ];
  }

  return () => {
    const source = live(base, loadStatus);
    return [
      heading(group, quiet("consumer group of ", topicLink(topic)), source.data?.policy.is_paused && badge("paused", "warning")),
      source.show(content),
      offset && recordDetails(topic, offset, href("group", { topic, group, from, at })),
    ];
  };
}

function totals({ counts, options, policy }) {
  return facts(
    ["Acknowledged", count(counts.acked)],
    ["Redelivered", count(counts.redelivered)],
    ["Timed out", count(counts.expired)],
    ["Consumers lost", count(counts.lost)],
    ["Removed before done", count(counts.skipped)],
    ["Ack timeout", duration(options.ack_timeout_ms)],
    ["Session timeout", duration(options.session_timeout_ms)],
    ["Backoff", `${duration(policy.backoff.initial_ms)} to ${duration(policy.backoff.maximum_ms)}`],
    ["Ordered by key", policy.ordered_by_key ? "yes" : "no"]);
}
