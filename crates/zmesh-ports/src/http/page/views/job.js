// One job: its status with payload, result and traceback, and what can be done with it.

import { path, send } from "../api.js";
import { h } from "../dom.js";
import { count, moment } from "../format.js";
import { badge, button, code, confirmed, empty, facts } from "../parts.js";
import { valueOf } from "../value.js";

const TONES = { running: "accent", retrying: "warning", done: "good", dead: "critical" };
const drawn = new WeakMap();

/** The end of an id, in which the jobs of a queue differ most. */
export const shortId = (id) => (id.length > 14 ? `…${id.slice(-12)}` : id);

/** The buttons of a job. `base` is the path of its queue's jobs. */
export function actions(app, base, { id, state }, may) {
  const change = (method, done) => app.act(() => send(method, base + path`/${id}`).then(() => done));
  const cancel = async () => (await confirmed(`Cancel the job ${id}? It will not run.`, "Cancel the job", "Keep it")) && change("DELETE", "Cancelled.");
  const mayChange = may.includes("consume") || may.includes("append");
  return [
    state === "dead" && may.includes("consume") && button("Requeue", () => change("POST", "Requeued.")),
    ["waiting", "retrying", "dead"].includes(state) && mayChange && button("Cancel", cancel),
  ];
}

export function details(job) {
  if (!job) return empty("There is no such job: the id is wrong, its result has expired, or it was discarded.");
  if (!drawn.has(job)) drawn.set(job, describe(job));
  return drawn.get(job);
}

function describe({ id, state, tries, time, worker, key, failure, traceback, payload, result }) {
  const part = (label, value) => value !== undefined && [h("h3.part", null, label), valueOf({ label, value })];
  return [
    facts(
      ["Id", code(id)],
      ["State", badge(state, TONES[state])],
      ["Tries", count(tries)],
      [state === "waiting" || state === "retrying" ? "Due" : "Since", time && moment(time)],
      ["Worker", worker],
      ["Key", key !== undefined && code(typeof key === "string" ? key : JSON.stringify(key))],
      ["Last failure", failure && `${moment(failure.time)}, ${failure.consumer}`]),
    part("Payload", JSON.stringify(payload)),
    part("Result", JSON.stringify(result)),
    part("Error", failure?.error),
    part("Traceback", traceback),
  ];
}
