// One job: its status with payload, result and traceback, what can be done with it, and a new one.

import { actionButton, actionForm, submitButton } from "../actions.js";
import { orNull, path, request } from "../api.js";
import { h } from "../dom.js";
import { count, moment } from "../format.js";
import { live } from "../live.js";
import { badge, code, details, empty, facts, field, link, quiet } from "../parts.js";
import { printable, query, textOf } from "../text.js";
import { parseAround, valueOf } from "../value.js";

const TONES = { running: "accent", retrying: "warning", done: "good", dead: "critical" };
const GENERATED_ID = /^[\da-f]{32}\b/;

/** Reads a job or a list. Payloads and results stay JSON text. */
export const readJobs = async (to) => parseAround((await request("GET", to)).text, "payload", "result");

export const stateBadge = ({ state, delayed }) => badge(delayed ? "delayed" : state, TONES[state]);

/** Returns the key of a job as one line, if it has one. */
export function keyOf({ key }) {
  return key === undefined ? null : printable(key.base64 === undefined ? key : textOf(key.base64, "base64"));
}

/** The name of a worker, which leads to its node. */
export function workerLink(app, name) {
  const node = app.mesh.nodes.find((it) => it.status?.workers?.some((worker) => worker.name === name));
  return node ? link("node", { name: node.node }, name) : name;
}

export function batchProgress({ total, done, ...others }) {
  const open = ["waiting", "running", "retrying", "dead", "cancelled"].filter((it) => others[it] > 0);
  return [
    h("progress", { value: done + others.dead + others.cancelled, max: total, "aria-label": "Batch" }),
    ` ${count(done)} of ${count(total)} done`, quiet(open.map((it) => `, ${count(others[it])} ${it}`)),
  ];
}

/** The buttons of a job. `base` is the path of its queue's jobs. */
export function jobActions(base, { id, state, enqueued }, may) {
  const name = printable(id);
  // Another job can take over a chosen id.
  const own = { enqueued: GENERATED_ID.test(id) ? null : enqueued };
  const change = (label, method, parameters, done, question) => actionButton(label, async (action) => {
    if (question) await action.confirm(question, `${label} the job`, "Keep it");
    await action.send(method, base + path`/${id}` + query({ ...parameters, ...own }));
    return `${done} the job ${name}.`;
  }, { key: label });
  const requeue = (label, done) => may.includes("consume") && change(label, "POST", {}, done);
  const withdraw = (label, ...rest) => (may.includes("consume") || may.includes("append")) && change(label, "DELETE", ...rest);
  const cancel = () => withdraw("Cancel", {}, "Cancelled", `Cancel the job ${name}? It will not run.`);
  return {
    waiting: cancel,
    running: () => withdraw("Stop", { stop: true }, "Stopped",
      `Stop the job ${name}? Its handler is told to end, and the job will not run again.`),
    retrying: () => [requeue("Run now", "Ended the delay of"), cancel()],
    dead: () => [requeue("Requeue", "Requeued"), withdraw("Discard", {}, "Discarded",
      `Discard the dead job ${name}? The queue discards its payload, and it can no longer be requeued.`)],
  }[state]?.();
}

/** The details of the job `id`. */
export function jobDetails(app, base, id, may, close) {
  const source = live(`job ${base} ${id}`, () => readJobs(base + path`/${id}`).catch(orNull));
  const draw = (job) => (job ? describe(app, job)
    : empty("There is no such job: the id is wrong, its result has expired, or it was discarded."));
  return details(id, "Job", close, source.data && jobActions(base, source.data, may), source.show(draw));
}

function describe(app, job) {
  const { id, state, tries, time, enqueued, started, worker, reason, batch, failure } = job;
  const part = (label, value) => value !== undefined && [h("h3.part", null, label), valueOf({ value }, label)];
  const isDue = job.delayed || state === "retrying";
  return [
    facts(
      ["Id", code(printable(id))],
      ["State", stateBadge(job)],
      ["Waits because", reason],
      ["Batch", batch && batchProgress(batch)],
      ["Tries", count(tries)],
      ["Enqueued", enqueued && moment(enqueued)],
      ["Started", state !== "running" && started && moment(started)],
      [isDue ? "Due" : "Since", time && !(job.delayed && batch) && moment(time)],
      ["Worker", worker && workerLink(app, worker)],
      ["Key", keyOf(job) !== null && code(keyOf(job))],
      ["Last failure", failure?.time > 0 && `${moment(failure.time)}, ${failure.consumer}`]),
    part("Payload", job.payload),
    job.payload === undefined && empty("The queue has discarded the payload. Only one of up to 1 KiB is kept with the result."),
    part("Result", job.result),
    part("Error", failure?.error),
    part("Traceback", job.traceback),
  ];
}

/** The form that enqueues a job. `address` makes the address of the list from further parameters. */
export function newJob(base, address) {
  async function enqueue(action, { payload, after, key }) {
    const to = base + query({ deliver_after: after.trim() || null, key: key || null });
    const headers = { "content-type": "application/json" };
    const { id } = (await action.send("POST", to, { headers, body: payload, takesKey: true })).json;
    location.hash = address({ id });
    return `Enqueued the job ${id}.`;
  }

  return details("new", "New job", address(), null, actionForm({ class: "fields" }, enqueue,
    field("Payload, as JSON",
      h("textarea", { name: "payload", rows: 10, required: true, spellcheck: "false", placeholder: '{"to": "ada@example.com"}' })),
    field("Key (optional)", h("input", { name: "key" })),
    field("Delay, such as 10m (optional)", h("input", { name: "after" })),
    h("div.tools", null, submitButton("Enqueue", { class: "primary" }))));
}
