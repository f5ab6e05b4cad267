// The queues, and the jobs of one queue: by state, or as a search finds them.

import { PAGE_BYTES, get, path } from "../api.js";
import { h } from "../dom.js";
import { clock, count, moment, plural, rate, sentence } from "../format.js";
import { live } from "../live.js";
import { cursorPager } from "../paging.js";
import {
  badge, button, card, filter, form, heading, href, input, link, nodeLink, none, quiet, table, toned, topicLink,
} from "../parts.js";
import { parseQuery, printable, query } from "../text.js";
import { excerpt } from "../value.js";
import { groupsOf, logSurvey } from "./groups.js";
import { batchProgress, jobActions, jobDetails, keyOf, newJob, readJobs, stateBadge, workerLink } from "./job.js";

const PAGE = 50;
/** The most waiting jobs of a page whose reason is requested. */
const REASONS_MAX = 10;
/** Each tab with the title of its time. */
const TABS = {
  waiting: "Since", delayed: "Due", running: "Started", retrying: "Next attempt", done: "Ended", dead: "Died", cancelled: "Cancelled",
};
/** The node lists the delayed jobs after the other waiting ones, from this place on. */
const FIRST_DELAYED = "s0";

export const jobs = (app, parameters) => (parameters.queue ? oneQueue(app, parameters) : allQueues(app));

/** The jobs that wait in the store are delayed too. */
const withHeld = (queue) => ({ ...queue, delayed: queue.delayed + queue.held });

function allQueues(app) {
  const search = filter("Filter by queue");
  const number = (title, state, tone) => [title, (it) =>
    it[state] ? link("jobs", { queue: it.queue, state }, toned(count(it[state]), tone)) : quiet("0"), "number"];
  const list = ({ queues }) => table(queues.map(withHeld).filter((it) => search.matches(it.queue)), (it) => it.queue, [
    ["Queue", (it) => link("jobs", { queue: it.queue }, it.queue), "name"],
    ["Condition", condition],
    number("Waiting", "waiting"),
    number("Delayed", "delayed"),
    number("Running", "running"),
    number("Retrying", "retrying", "warning"),
    number("Dead", "dead", "critical"),
    ["Workers", (it) => count(it.workers), "number"],
  ], none(app, "queues", "The first job or worker creates one."));
  return () => [heading("Jobs", search.input), h("section.card", null, live("v1/queues").show(list))];
}

function condition({ stops, is_paused, waiting, workers }) {
  if (stops.length) return badge(`stopped: ${stops[0].reason}`, "critical");
  if (is_paused) return badge("paused", "warning");
  return waiting && !workers ? badge("no worker", "warning") : badge("ok", "good");
}

const cursorOf = (next) => (next ? parseQuery(next).from : null);

function oneQueue(app, { queue, state: tab, search, from, at, id, create }) {
  const state = Object.hasOwn(TABS, tab) ? tab : "waiting";
  const base = path`v1/queues/${queue}/jobs`;
  const list = search ? { queue, search } : { queue, state };
  const address = (parameters) => href("jobs", { ...list, from, at, ...parameters });
  const pager = (page, total) => cursorPager((position) => href("jobs", { ...list, ...position }), { from, at },
    { shown: page?.jobs.length, next: page?.next, total });

  async function loadQueue() {
    const [summary, { may }] = await Promise.all([get(path`v1/queues/${queue}`), get("v1/whoami", { topic: queue })]);
    return { ...withHeld(summary), may };
  }

  async function loadPage(summary) {
    const wanted = state === "delayed" ? { state: "waiting", from: from ?? FIRST_DELAYED } : { state, from };
    const page = await readJobs(base + query({ ...wanted, limit: PAGE, bytes: PAGE_BYTES }));
    const next = cursorOf(page.next);
    const jobs = page.jobs.filter((it) => state !== "waiting" || !it.delayed);
    // The waiting jobs of one key have the same reason.
    const causeOf = (it) => (it.follows_batch && it.delayed ? it.id : state === "waiting" && summary.limits && `key ${keyOf(it)}`);
    const examples = [...new Map(jobs.filter(causeOf).map((it) => [causeOf(it), it]))].slice(0, REASONS_MAX);
    const explain = async ([cause, job]) => [cause, await readJobs(base + path`/${job.id}`).catch(() => null)];
    const explained = new Map(await Promise.all(examples.map(explain)));
    const withReason = (it) => ({ ...it, reason: explained.get(causeOf(it))?.reason, batch: it.delayed && explained.get(causeOf(it))?.batch });
    return { jobs: jobs.map(withReason), next: state === "waiting" && !/^\d+$/.test(next) ? null : next };
  }

  /** Continues a search for a second. */
  async function loadMatches(before) {
    const { jobs, next, searched } = before?.isOver === false ? before : { jobs: [], next: from, searched: 0 };
    const page = await readJobs(base + query({ search, from: next, limit: PAGE - jobs.length }));
    const all = [...new Map([...jobs, ...page.jobs].map((it) => [it.id, it])).values()];
    return { jobs: all, next: cursorOf(page.next), searched: searched + page.searched, isOver: !page.next || all.length === PAGE };
  }

  const idColumn = ["Job", (it) => h("a", { href: address({ id: it.id }), "aria-current": it.id === id && "true" }, printable(it.id)), "mono id"];
  const keyColumn = (jobs) => jobs.some(keyOf) && ["Key", (it) => keyOf(it) ?? "–", "mono key"];
  const valueColumn = (title, name) => [title, (it) => (it[name] === undefined ? "–" : excerpt({ value: it[name] })), "excerpt mono"];

  function tabs(summary) {
    const item = (name) =>
      h("a.button", { href: href("jobs", { queue, state: name }), "aria-current": !search && name === state && "page" },
        name, name in summary && quiet(` ${count(summary[name])}`));
    return h("nav.tools.tabs", { "aria-label": "States" }, Object.keys(TABS).map(item));
  }

  function stateList(summary) {
    const source = live(address(), () => loadPage(summary));
    const rows = ({ jobs }) => table(jobs, (it) => it.id, [
      idColumn,
      [TABS[state], (it) => (it.follows_batch && it.delayed ? "after its batch" : moment(it.time))],
      keyColumn(jobs),
      valueColumn("Payload", "payload"),
      state === "done" && valueColumn("Result", "result"),
      (state === "retrying" || state === "dead") && ["Last error", (it) => printable(it.failure?.error ?? "–"), "excerpt"],
      jobs.some((it) => it.reason) && !id && ["Waits because", (it) => (it.batch ? batchProgress(it.batch) : it.reason), jobs.some((it) => it.batch) && "error"],
      state === "running" && ["Worker", (it) => workerLink(app, it.worker), "name"],
      !["waiting", "delayed"].includes(state) && ["Tries", (it) => count(it.tries), "number"],
      !["done", "cancelled"].includes(state) && !id &&
        ["Actions", (it) => h("div.tools", null, jobActions(base, it, summary.may)), "number"],
    ].filter(Boolean), `No ${from ? "further " : ""}jobs are ${state}.`);
    return [pager(source.data, summary[state]), source.show(rows)];
  }

  function matchList(summary) {
    const source = live(address(), loadMatches, (it) => (it.isOver ? Infinity : 0));
    const total = summary.waiting + summary.delayed + summary.running + summary.retrying + summary.dead;
    const rows = ({ jobs, searched, isOver }) => [
      h("p.tools.summary-line", null, isOver
        ? [quiet(`Found at ${clock(source.time)}${searched ? `, among ${plural(searched, "job")}` : ""}.`),
          button("Search again", () => source.refresh())]
        : [h("progress", { value: searched, max: Math.max(total, searched), "aria-label": "Search" }),
          quiet(`Searching: ${plural(searched, "job")} so far…`)]),
      (isOver || jobs.length > 0) && table(jobs, (it) => it.id, [
        idColumn, ["State", stateBadge], ["Time", (it) => moment(it.time)], keyColumn(jobs), valueColumn("Payload", "payload"),
      ].filter(Boolean), `No ${from ? "further " : ""}job has “${printable(search)}” in its id, key, payload, result or error.`),
    ];
    return [pager(source.data?.isOver ? source.data : null), source.show(rows)];
  }

  function content(summary) {
    const [pages, rows] = search ? matchList(summary) : stateList(summary);
    const workers = app.mesh.nodes.filter((it) => it.presence === "up").flatMap((node) =>
      (node.status?.workers ?? []).filter((it) => it.queues.includes(queue)).map((it) => ({ ...it, node })));
    return [
      summary.stops.map((it) => h("p.banner.critical", { role: "alert" }, `The queue has stopped. ${sentence(it.message)}`)),
      summary.limits && h("p", null, `Its jobs are limited to ${summary.limits}.`),
      !search && state === "dead" && groupsOf(logSurvey().data).filter((it) => it.topic === queue && it.dead > 0).map((it) =>
        h("p", null, link("group", { topic: queue, group: it.name }, `Requeue or discard all dead jobs of ${it.name}`))),
      h("section.card", { key: "jobs", "aria-label": "Jobs" }, h("header", null, tabs(summary), pages), rows),
      workers.length > 0 && card("Workers", null, table(workers, (it) => `${it.node.node} ${it.name}`, [
        ["Worker", (it) => it.name, "name"],
        ["Node", (it) => nodeLink(it.node.node)],
        ["Concurrency", (it) => count(it.concurrency), "number"],
        ["Jobs of the node", (it) => rate(it.node.figures.jobs), "number"],
      ])),
    ];
  }

  const find = (fields) => (location.hash = href("jobs", { queue, search: fields.search.trim() || null }));
  return () => {
    const source = live(`queue ${queue}`, loadQueue);
    const summary = source.data;
    return [
      heading(queue, summary && condition(summary), summary && quiet(`${plural(summary.workers, "worker")} · topic `, topicLink(queue)),
        form({ class: "tools", role: "search" }, find,
          input("search", "Find a job by id, key or payload", { type: "search", value: search }),
          h("button", null, "Find"),
          summary?.may.includes("append") && h("a.button", { href: address({ create: 1 }) }, "New job"))),
      source.show(content),
      create ? newJob(base, address) : id && jobDetails(app, base, id, summary?.may ?? [], address()),
    ];
  };
}
