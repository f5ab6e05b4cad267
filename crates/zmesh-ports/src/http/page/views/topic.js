// One topic: a live tail or a page of its records, one record in full, and what is scheduled.
//
// The tail polls for the newest records, so that a busy topic cannot flood the browser.

import { actionButton, actionForm, submitButton } from "../actions.js";
import { PAGE_BYTES, get, path } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { count, duration, moment, rate, size, zonedMoment } from "../format.js";
import { live } from "../live.js";
import { badge, card, code, facts, groupLink, heading, href, input, link, quiet, table, tiles } from "../parts.js";
import { groupTable, groupsOf, logSurvey } from "./groups.js";
import { CONTENT, offsetOf, readRecords, recordColumns, recordDetails } from "./records.js";

const PAGE = 25;

export function topic(app, { topic = "", ...position }) {
  const graphs = charts({ topic });
  const base = path`v1/topics/${topic}`;
  const from = /^\d+$/.test(position.from) ? Number(position.from) : null;

  async function loadTopic() {
    const [view, { may }] = await Promise.all([get(base), get("v1/whoami", { topic })]);
    return { ...view, may };
  }

  /** Reads only the records that it lacks. */
  async function loadRecords(view, known = []) {
    // The topic may have been trimmed, or deleted and recreated.
    let records = known.at(-1)?.offset >= view.end ? [] : known.filter((it) => it.offset >= view.first);
    for (let reads = 0; reads < PAGE && (from === null || records.length < PAGE); reads++) {
      const start = Math.max(view.first, from ?? view.end - PAGE, (records.at(-1)?.offset ?? -1) + 1);
      const limit = from === null ? Math.min(PAGE, view.end - start) : PAGE - records.length;
      const found = start < view.end ? await readRecords(topic, start, limit) : [];
      if (!found.length) break;
      records = [...records, ...found.filter((it) => it.offset < view.end)].slice(-PAGE);
      if (found.at(-1).offset >= view.end) break;
    }
    return records;
  }

  async function seek(_action, { to }) {
    location.hash = href("topic", { topic, from: await offsetOf(topic, to) });
  }

  function recordCard(view) {
    const source = live(`records ${topic} ${from}`, (known) => loadRecords(view, known));
    const records = source.data ?? [];
    const start = from ?? records[0]?.offset ?? view.end;
    const go = (text, from) => h("a.button", { href: href("topic", { topic, from }) }, text);
    const select = (offset) => link("topic", { topic, from: start, offset }, offset);
    const tools = [
      from === null && source.data && !source.staleness && badge("live", "good"),
      actionForm({ class: "tools" }, seek, input("to", "Offset or time", { required: true }), submitButton("Seek")),
      h("span.tools.pager", null,
        go("First", view.first),
        go("Older", Math.max(view.first, start - PAGE)),
        go("Newer", from === null ? null : (records.at(-1)?.offset ?? start - 1) + 1)),
      from === null ? go("Pause", start) : go("Live", null),
    ];
    return card("Records", tools, source.show(() =>
      table(from === null ? records.toReversed() : records, (it) => it.offset, recordColumns(select), "No records here.")));
  }

  function queueCard({ until_consumed, rejects_when_full, is_full, held_by }, may) {
    const [label, method, question] = until_consumed || rejects_when_full
      ? ["Make it a plain topic", "DELETE", "At its size limit, it will drop records even if they are unprocessed."]
      : ["Make it a queue", "PUT", "It will discard the records that all consumer groups and cursors have finished."];
    async function toggle(action) {
      await action.confirm(`Change ${topic}? ${question}`, label);
      const { json } = await action.send(method, `${base}/queue`);
      return `${topic} is now a ${json.until_consumed || json.rejects_when_full ? "queue" : "plain topic"}.`;
    }
    const tools = [is_full && badge("full", "critical"), may.includes("manage") && actionButton(label, toggle)];
    return card("Retention", tools, facts(
      ["Finished records", until_consumed ? "discarded" : "kept"],
      ["At the size limit", rejects_when_full ? "appends are rejected" : "the oldest records are dropped"],
      ["Held back by", held_by && holder(topic, held_by)]));
  }

  function periodicCard(may) {
    const source = live(`${base}/periodic`);
    const remove = (name) => async (action) => {
      await action.confirm(`Delete the periodic job ${name}?`, "Delete");
      await action.send("DELETE", base + path`/periodic/${name}`);
      return `Deleted the periodic job ${name}.`;
    };
    return (source.error || source.data?.periodic.length > 0) && card("Periodic jobs", null, source.show(({ periodic }) =>
      table(periodic, (it) => it.name, [
        ["Name", (it) => it.name],
        ["Timing", (it) => [timing(it.timing), it.skip_overlap && quiet(", no overlap")]],
        ["Next", (it) => zonedMoment(it.next)],
        ["Runs", (it) => count(it.runs), "number"],
        ["Missed", (it) => count(it.missed), "number"],
        ["Skipped", (it) => count(it.skipped), "number"],
        ["Actions", (it) => may.includes("append") && actionButton("Delete", remove(it.name)), "number"],
      ])));
  }

  function scheduledCard(total) {
    const wanted = { limit: PAGE, bytes: PAGE_BYTES, records: true, decode: true };
    const source = live(`${base}/scheduled`, () => get(`${base}/scheduled`, wanted));
    const shown = source.data && quiet(`${source.data.scheduled.length} of ${count(total)}`);
    return card("Scheduled records", [shown, link("jobs", { queue: topic, state: "delayed" }, "All")], source.show(({ scheduled }) =>
      table(scheduled, (it) => it.id, [["Id", (it) => it.id, "number"], ["Due", (it) => moment(it.due)], ...CONTENT])));
  }

  function content(view) {
    const groups = (log) => groupsOf(log).filter((it) => it.topic === topic);
    return [
      h("div.summary", null,
        tiles(
          ["End offset", count(view.end), `retained from ${count(view.first)}`],
          ["Size", size(view.bytes), view.timestamp > 0 && `until ${moment(view.timestamp)}`],
          ["Scheduled", count(view.scheduled), "records"]),
        graphs(["Appended", rate, ["appended", "records"]])),
      recordCard(view),
      view.groups.length > 0 && card("Consumer groups", null, logSurvey().show((log) => groupTable(app, groups(log)))),
      periodicCard(view.may),
      view.queue && queueCard(view.queue, view.may),
      view.cursors.length > 0 && card("Cursors", null, cursorTable(topic, view)),
      view.scheduled > 0 && scheduledCard(view.scheduled),
    ];
  }

  return () => [
    heading(topic, quiet("topic")),
    live(base, loadTopic).show(content),
    position.offset && recordDetails(topic, position.offset, href("topic", { topic, from })),
  ];
}

const timing = ({ cron, every }) => (cron ? [code(cron.expression), ` ${cron.zone}`] : `every ${duration(every.millis)}`);

const HOLDERS = { dead_letter: "a dead letter of ", group: "consumer group ", cursor: "cursor ", copy: "the copy " };

function holder(topic, { kind, name, offset }) {
  const who = kind === "group" || kind === "dead_letter" ? groupLink(topic, name) : name;
  return [HOLDERS[kind], who, " at offset ", link("topic", { topic, from: offset, offset }, offset)];
}

function cursorTable(topic, { cursors, first, end }) {
  return table(cursors, (it) => it.name, [
    ["Cursor", (it) => it.name],
    ["Offset", (it) => link("topic", { topic, from: it.offset }, it.offset), "number"],
    ["Lag", (it) => count(end - Math.max(first, it.offset)), "number"],
  ]);
}
