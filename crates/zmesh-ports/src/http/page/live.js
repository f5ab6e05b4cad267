// The one way to show data: each part of a view is current, says how old it is, or says why it is missing.
//
// A view asks for its sources whenever it is drawn. A source is polled for as long as that goes on.

import { get } from "./api.js";
import { h, redraw } from "./dom.js";
import { age, sentence } from "./format.js";
import { button, empty } from "./parts.js";

const PAUSE_MS = 1_000;
const PAUSE_MAX_MS = 5_000;
/** A response that takes longer than this is late. */
const LATE_MS = 2_000;
/** The node repeats a survey within five seconds, unless it gets no answer. */
const SURVEY_AGE_MAX_MS = 7_000;

const sources = new Map();
let used = new Set();

/** A slow request is repeated less often, so that an open console is no load. */
const usualPause = (_data, tookMs) => Math.min(Math.max(PAUSE_MS, 3 * tookMs), PAUSE_MAX_MS);

/** Whether the node has answered that there is no such data, or none for this caller. */
const isRefusal = (error) => error.status >= 400 && error.status < 500 && error.status !== 429;

/**
 * Returns the source with this key. `load` gets the previous data, and by default requests the key.
 * `pause` gets the new data, and returns the milliseconds until the next load.
 */
export function live(key, load = () => get(key), pause = usualPause) {
  const known = sources.get(key);
  const source = Object.assign(known ?? new Source(), { load, pause });
  sources.set(key, source);
  used.add(source);
  if (!known) source.refresh();
  return source;
}

/** Calls `draw`, and stops the sources that it has not asked for. */
export function withSources(draw) {
  used = new Set();
  const result = draw();
  for (const [key, source] of [...sources].filter(([, source]) => !used.has(source))) {
    source.stop();
    sources.delete(key);
  }
  return result;
}

/** The sources that the current view has asked for so far. */
export const usedSources = () => [...used];

/** Reloads the sources that are being polled. */
export const refreshAll = () => Promise.all(usedSources().filter((it) => it.isPolled).map((it) => it.refresh()));

class Source {
  /** Undefined until it has arrived, and after a refusal. */
  data;
  /** The error of the last load. */
  error = null;
  /** When the data has arrived, and when the next load starts. */
  arrived;
  #due = Date.now();
  #timer;
  #turn = 0;

  async refresh() {
    this.stop();
    const [turn, began] = [this.#turn, Date.now()];
    if (document.hidden) return;
    this.#due = Math.min(this.#due, began);
    const { data, error } = await this.load(this.data).then((data) => ({ data }), (error) => ({ error }));
    if (turn !== this.#turn) return;
    this.error = error ?? null;
    if (!error || isRefusal(error)) [this.data, this.arrived] = [data, Date.now()];
    // Each further denial would be an entry in the audit log.
    const pause = error?.status === 403 ? Infinity : error ? PAUSE_MS : this.pause(data, Date.now() - began);
    this.#due = Date.now() + pause;
    if (this.isPolled) this.#timer = setTimeout(() => this.refresh(), pause);
    redraw();
  }

  stop() {
    clearTimeout(this.#timer);
    this.#turn++;
  }

  get isPolled() {
    return this.#due < Infinity;
  }

  /** When the data was true. The response of a survey has its age. */
  get time() {
    return this.arrived - (this.data?.age_ms ?? 0);
  }

  /** Why the data is not current, or null. */
  get staleness() {
    if (this.data === undefined) return null;
    if (this.error) return this.error.message;
    if (Date.now() > this.#due + LATE_MS) return "the node is slow to respond";
    const isOld = this.data?.age_ms === null || this.data?.age_ms > SURVEY_AGE_MAX_MS;
    return isOld ? "the node gets no answer from a quorum or its peers" : null;
  }

  /** Returns what `draw` makes of the data, or the reason why there is none. */
  show(draw) {
    if (this.data !== undefined) return h("div.shown", { class: this.staleness && "stale" }, draw(this.data));
    if (this.error) return this.#failure();
    const waited = Date.now() - this.#due;
    return empty(waited > LATE_MS ? `No response for ${age(waited)}…` : "Loading…");
  }

  #failure() {
    const { status, message } = this.error;
    const kind = status === 403 ? "Refused" : status === 404 || status === 410 ? "Not found" : "Not available";
    return h("p.failure", { role: "alert", class: status === 404 ? "warning" : "critical" },
      h("b.toned", null, `${kind}. `), sentence(message),
      !this.isPolled && [" ", button("Check again", () => this.refresh())]);
  }
}

document.addEventListener("visibilitychange", refreshAll);
