// One topic: a live tail or a page of its records, one record in full, and what is scheduled.
//
// The tail polls for the newest records, so that a busy topic cannot flood the browser.

import { PAGE_BYTES, find, get, path, send } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { count, moment, rate, size, zonedMoment } from "../format.js";
import {
  badge, button, card, chips, code, confirmed, empty, facts, form, groupLink, heading, href, link, quiet, table, tiles,
} from "../parts.js";
import { excerpt, valueOf } from "../value.js";
import { groupTable, groupsOf } from "./groups.js";

const PAGE = 25;

/** The columns of a table of records. An offset links to its record, on the page `from`. */
export function recordColumns(topic, from) {
  return [
    ["Offset", ({ offset }) => link("topic", { topic, from: from ?? offset, offset }, offset), "number"],
    ["Time", (it) => moment(it.timestamp)],
    ...CONTENT,
  ];
}

const CONTENT = [
  ["Key", (it) => (it.key == null ? "–" : it.key.slice(0, 40)), "mono key"],
  ["Value", (it) => (it.value == null ? quiet("(removed)") : excerpt(it)), "mono excerpt"],
];

export function topic(app, { topic = "", ...position }) {
  const graphs = charts(app, { topic });
  const base = () => path`v1/topics/${topic}`;
  const read = async (from, limit) => (await get(`${base()}/records`, { from, limit, bytes: PAGE_BYTES })).records;
  const from = position.from === undefined ? null : Number(position.from);
  let view, selected, may = [], scheduled = [], periodic = [], records = [];

  async function load() {
    await graphs.load();
    [view, { may }] = await Promise.all([get(base()), get("v1/whoami", { topic })]);
    if (position.offset && selected === undefined) {
      const isKept = Number(position.offset) >= view.first;
      selected = isKept ? await find(base() + path`/records/${position.offset}`) : null;
    }
    // The topic has been deleted and recreated.
    if (records.at(-1)?.offset >= view.end) records = [];
    // A response ends early if its records are large.
    for (let reads = 0; reads < PAGE && (from === null || records.length < PAGE); reads++) {
      const start = Math.max(view.first, from ?? view.end - PAGE, (records.at(-1)?.offset ?? -1) + 1);
      const found = start < view.end ? await read(start, from === null ? PAGE : PAGE - records.length) : [];
      if (!found.length) break;
      records = [...records.filter((it) => it.offset < start), ...found].slice(-PAGE);
    }
    const wanted = { limit: PAGE, bytes: PAGE_BYTES, records: true };
    const pending = view.scheduled && (await get(`${base()}/scheduled`, wanted));
    scheduled = pending.scheduled ?? [];
    ({ periodic } = await get(`${base()}/periodic`));
  }

  /** Finds the first record at or after a time, by binary search. */
  async function offsetAt(time) {
    let [low, high] = [view.first, view.end];
    while (low < high) {
      const middle = Math.floor((low + high) / 2);
      const [record] = await read(middle, 1);
      if (record?.timestamp < time) low = record.offset + 1;
      else high = middle;
    }
    return low;
  }

  const seek = ({ to }) => app.act(async () => {
    const [text, time] = [to.trim(), Date.parse(to.trim().replace(" ", "T"))];
    if (!/^\d+$/.test(text) && Number.isNaN(time)) {
      throw new Error(`enter an offset, or a time such as ${moment(Date.now())}`);
    }
    location.hash = href("topic", { topic, from: /^\d+$/.test(text) ? text : await offsetAt(time) });
  });

  function recordCard() {
    const start = from ?? records[0]?.offset ?? view.end;
    const go = (text, from) => h("a.button", { href: href("topic", { topic, from }) }, text);
    const input = { name: "to", required: true, placeholder: "Offset or time", "aria-label": "Offset or time" };
    const tools = [
      from === null && badge("live", "good"),
      form({ class: "tools" }, seek, h("input", input), h("button", null, "Seek")),
      go("First", view.first),
      go("Older", Math.max(view.first, start - PAGE)),
      from !== null && go("Newer", (records.at(-1)?.offset ?? start - 1) + 1),
      from === null ? go("Pause", start) : go("Live", null),
    ];
    const rows = from === null ? records.toReversed() : records;
    return card("Records", tools, table(rows, (it) => it.offset, recordColumns(topic, start), "No records here."));
  }

  function queueCard({ until_consumed, rejects_when_full, is_full, held_by }) {
    const [action, method, question] = until_consumed || rejects_when_full
      ? ["Make it a plain topic", "DELETE", "At its size limit, it will drop records even if they are unprocessed."]
      : ["Make it a queue", "PUT", "It will discard the records that all consumer groups and cursors have finished."];
    const toggle = async () => (await confirmed(`Change ${topic}? ${question}`, action)) &&
      app.act(() => send(method, `${base()}/queue`).then(() => "Changed."));
    const tools = [is_full && badge("full", "critical"), may.includes("manage") && button(action, toggle)];
    return card("Retention", tools, facts(
      ["Finished records", until_consumed ? "discarded" : "kept"],
      ["At the size limit", rejects_when_full ? "appends are rejected" : "the oldest records are dropped"],
      ["Held back by", held_by && holder(topic, held_by)]));
  }

  function periodicCard() {
    const remove = async (name) => (await confirmed(`Delete the periodic job ${name}?`, "Delete")) &&
      app.act(() => send("DELETE", base() + path`/periodic/${name}`).then(() => `Deleted ${name}.`));
    return card("Periodic jobs", null, table(periodic, (it) => it.name, [
      ["Name", (it) => it.name],
      ["Timing", (it) => [timing(it.timing), it.skip_overlap && quiet(", no overlap")]],
      ["Next", (it) => zonedMoment(it.next)],
      ["Runs", (it) => count(it.runs), "number"],
      ["Missed", (it) => count(it.missed), "number"],
      ["Skipped", (it) => count(it.skipped), "number"],
      ["Actions", (it) => may.includes("append") && button("Delete", () => remove(it.name)), "number"],
    ]));
  }

  function render() {
    const groups = groupsOf(app).filter((it) => it.topic === topic);
    return [
      heading(topic, quiet("topic")),
      h("div.summary", null,
        tiles(
          ["End offset", count(view?.end), view && `retained from ${count(view.first)}`],
          ["Size", size(view?.bytes), view?.timestamp > 0 && `until ${moment(view.timestamp)}`],
          ["Scheduled", count(view?.scheduled), "records"]),
        graphs.render(["Appended", rate, ["appended", "records"]])),
      selected !== undefined &&
        card(`Record ${position.offset}`, link("topic", { topic, from }, "Close"), recordDetails(selected)),
      view && recordCard(),
      groups.length > 0 && card("Consumer groups", null, groupTable(app, groups)),
      periodic.length > 0 && periodicCard(),
      view?.queue && queueCard(view.queue),
      view?.cursors.length > 0 && card("Cursors", null, cursorTable(topic, view)),
      scheduled.length > 0 && card("Scheduled records", quiet(`${scheduled.length} of ${count(view.scheduled)}`),
        table(scheduled, (it) => it.id, [["Id", (it) => it.id, "number"], ["Due", (it) => moment(it.due)], ...CONTENT])),
    ];
  }

  return { load, render, section: "topics" };
}

const UNITS = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1000], ["ms", 1]];

/** An interval is exact, unlike an age. */
function timing({ cron, every }) {
  if (cron) return [code(cron.expression), ` ${cron.zone}`];
  const [unit, length] = UNITS.find(([, length]) => every.millis % length === 0);
  return `every ${count(every.millis / length)} ${unit}`;
}

const HOLDERS = { dead_letter: "a dead letter of ", group: "consumer group ", cursor: "cursor ", copy: "the copy " };

function holder(topic, { kind, name, offset }) {
  const who = kind === "group" || kind === "dead_letter" ? groupLink(topic, name) : name;
  return [HOLDERS[kind], who, " at offset ", link("topic", { topic, from: offset, offset }, offset)];
}

function recordDetails(record) {
  if (!record) return empty("The topic does not have this record.");
  const headers = Object.entries(record.headers ?? {}).map((it) => it.join(": "));
  return [
    facts(
      ["Time", moment(record.timestamp)],
      ["Key", record.key != null && code(record.key)],
      ["Headers", headers.length > 0 && chips(headers)]),
    valueOf(record),
  ];
}

function cursorTable(topic, { cursors, first, end }) {
  return table(cursors, (it) => it.name, [
    ["Cursor", (it) => it.name],
    ["Offset", (it) => link("topic", { topic, from: it.offset }, it.offset), "number"],
    ["Lag", (it) => count(end - Math.max(first, it.offset)), "number"],
  ]);
}
