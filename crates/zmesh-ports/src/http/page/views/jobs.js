// The queues, and the jobs of one queue by state.

import { PAGE_BYTES, exactly, get, path, relative, send } from "../api.js";
import { query } from "../bytes.js";
import { h } from "../dom.js";
import { count, moment } from "../format.js";
import { badge, card, filter, form, heading, href, link, quiet, table, toned, topicLink } from "../parts.js";
import { actions, details, shortId } from "./job.js";

const PAGE = 50;
/** Each state with the title of its time. */
const STATES = { waiting: "Due", running: "Started", retrying: "Next attempt", done: null, dead: "Died", cancelled: "Cancelled" };

const read = async (to) => (await send("GET", to, { reviver: exactly })).json;
const excerpt = (value) => (value === undefined ? "–" : JSON.stringify(value).slice(0, 200));
const stopText = (it) => `${it.message[0].toUpperCase()}${it.message.slice(1)}.`;

export const jobs = (app, parameters) => (parameters.queue ? oneQueue(app, parameters) : allQueues(app));

function allQueues(app) {
  const search = filter(app, "Filter by queue");
  let queues;
  const number = (title, state, tone) => [title, (it) =>
    it[state] ? link("jobs", { queue: it.queue, state }, toned(count(it[state]), tone)) : quiet("0"), "number"];
  const render = () => [
    heading("Jobs", search.input),
    h("section.card", null, table((queues ?? []).filter((it) => search.matches(it.queue)), (it) => it.queue, [
      ["Queue", (it) => link("jobs", { queue: it.queue }, it.queue), "name"],
      ["Condition", condition],
      number("Waiting", "waiting"),
      ["Delayed", (it) => (it.delayed ? count(it.delayed) : quiet("0")), "number"],
      number("Running", "running"),
      number("Retrying", "retrying", "warning"),
      number("Dead", "dead", "critical"),
      ["Workers", (it) => count(it.workers), "number"],
    ], queues ? "No queues found. The first job or worker creates one." : app.placeholder())),
  ];
  return { load: async () => ({ queues } = await get("v1/queues")), render };
}

function condition({ stops, is_paused, waiting, workers }) {
  if (stops.length) return badge(`stopped: ${stops[0].reason}`, "critical");
  if (is_paused) return badge("paused", "warning");
  return waiting && !workers ? badge("no worker", "warning") : badge("ok", "good");
}

function oneQueue(app, { queue, state = "waiting", from, id }) {
  const base = () => path`v1/queues/${queue}/jobs`;
  let summary, page, selected, may = [];

  async function load() {
    const [{ queues }, caller] = await Promise.all([get("v1/queues"), get("v1/whoami", { topic: queue })]);
    [summary, may] = [queues.find((it) => it.queue === queue), caller.may];
    const found = id && (await read(base() + path`/${id}`).catch((it) => (it.status === 404 ? null : Promise.reject(it))));
    // Formatting is costly, so an unchanged job stays the same object.
    if (JSON.stringify(found) !== JSON.stringify(selected)) selected = found;
    const wanted = query({ state, from, limit: PAGE, bytes: PAGE_BYTES });
    page = may.includes("consume") ? await read(base() + wanted) : { jobs: [] };
  }

  const enqueue = ({ payload, after }) => app.act(async () => {
    const options = { headers: { "content-type": "application/json" }, body: payload.trim() || "null" };
    const { json } = await send("POST", base() + query({ deliver_after: after.trim() || null }), options);
    location.hash = href("jobs", { queue, state, id: json.id });
    return "Enqueued.";
  });

  function tabs() {
    const total = (name) => (name === "waiting" ? summary?.waiting + summary?.delayed : summary?.[name]);
    const tab = (name) => h("a.button", { href: href("jobs", { queue, state: name }), "aria-current": name === state && "page" },
      name, Number.isFinite(total(name)) && quiet(` ${count(total(name))}`));
    return h("div.tools.tabs", null, Object.keys(STATES).map(tab));
  }

  function list() {
    const next = page?.next && new URLSearchParams(relative(page.next).split("?")[1]).get("from");
    const hasErrors = state === "retrying" || state === "dead";
    const ifEmpty = may.includes("consume") ? `No jobs are ${state}.` : "Listing jobs needs the right to consume.";
    return h("section.card", { "aria-label": "Jobs" },
      h("header", null, tabs(), h("div.tools", null,
        from && link("jobs", { queue, state }, "First page"),
        next && link("jobs", { queue, state, from: next }, "Next page"))),
      table(page?.jobs ?? [], (it) => it.id, [
        ["Job", (it) => link("jobs", { queue, state, from, id: it.id }, shortId(it.id)), "mono"],
        STATES[state] && [STATES[state], (it) => moment(it.time)],
        state === "done" ? ["Result", (it) => excerpt(it.result), "excerpt mono"]
          : ["Payload", (it) => excerpt(it.payload), `excerpt mono ${hasErrors ? "half" : ""}`],
        hasErrors && ["Last error", (it) => it.failure?.error ?? "–", "excerpt half"],
        state === "running" && ["Worker", (it) => it.worker ?? "–", "name"],
        ["Tries", (it) => count(it.tries), "number"],
        ["waiting", "retrying", "dead"].includes(state) && ["Actions", (it) => h("div.tools", null, actions(app, base(), it, may)), "number"],
      ].filter(Boolean), page ? ifEmpty : app.placeholder()));
  }

  const render = () => [
    heading(queue, summary && condition(summary), quiet(`workers: ${count(summary?.workers)} · topic `, topicLink(queue))),
    summary?.stops.map((it) => h("p.banner.critical", { role: "alert" }, `The queue has stopped. ${stopText(it)}`)),
    id && selected !== undefined && card("Job", [selected && actions(app, base(), selected, may), link("jobs", { queue, state, from }, "Close")],
      details(selected)),
    list(),
    may.includes("append") && card("Enqueue", null, form({ class: "fields" }, enqueue,
      h("textarea", { name: "payload", rows: 3, placeholder: 'Payload as JSON, such as {"to": "ada@example.com"}', "aria-label": "Payload" }),
      h("div.tools", null,
        h("input", { name: "after", placeholder: "Delay, such as 10min", "aria-label": "Delay" }),
        h("button.primary", null, "Enqueue")))),
  ];
  return { load, render };
}
