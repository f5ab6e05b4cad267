// Graphs of the history that the node keeps: up to an hour, ending now.

import { get } from "./api.js";
import { h, redraw } from "./dom.js";
import { age, clock } from "./format.js";
import { live } from "./live.js";
import { query } from "./text.js";

/** The least number of steps on the time axis. */
const STEPS_MIN = 30;
const RELOAD_MS = 3_000;

/**
 * Returns the function that draws graphs of the mesh, or of a `subject` such as { node }.
 * A graph is [title, format, ...lines], and a line is [figure, label, tone].
 */
export function charts(subject) {
  /** The number of steps before the end at which the pointer is. */
  let pointed = null;

  function chart(history, [title, format, ...lines]) {
    const steps = Math.max(STEPS_MIN, ...Object.values(history.series).map((it) => it.length - 1));
    const points = lines.map(([figure]) => history.series[figure] ?? []);
    const peak = Math.max(0, ...points.flat());
    const point = (event) => {
      const { right, width } = event.currentTarget.getBoundingClientRect();
      pointed = event.type === "pointerleave" ? null : Math.round(((right - event.clientX) / width) * steps);
      redraw();
    };
    const legend = lines.map(([, label, tone], at) => {
      const value = format(points[at].at(-1 - (pointed ?? 0)));
      return h("span.legend", { class: tone }, h("b", null, value), label);
    });
    const svg = { viewBox: `${-steps} -105 ${steps} 106`, preserveAspectRatio: "none", role: "img" };
    const label = `${title}: at most ${format(peak)} in ${age(steps * history.step_ms)}`;
    return h("figure.card.chart", null,
      h("figcaption", null, h("h3", null, title), h("div", null, legend)),
      h("svg", { ...svg, "aria-label": label, onpointermove: point, onpointerleave: point },
        [0, -50, -100].map((y) => h("line.grid", { x1: -steps, x2: 0, y1: y, y2: y })),
        lines.map(([, , tone], at) => curve(points[at], peak, tone)),
        pointed !== null && h("line.cursor", { x1: -pointed, x2: -pointed, y1: -105, y2: 0 })),
      h("div.axis", null,
        h("span", null, clock(history.end - steps * history.step_ms).slice(0, 5)),
        h("span", null, `peak ${format(peak)}`),
        h("span", null, pointed === null ? "now" : clock(history.end - pointed * history.step_ms))));
  }

  async function load() {
    const { age_ms, ...history } = await get("v1/monitor/history", subject);
    return { ...history, end: Date.now() - age_ms };
  }

  return (...graphs) => live(`history${query(subject)}`, load, () => RELOAD_MS)
    .show((history) => h("div.charts", null, graphs.filter(Boolean).map((it) => chart(history, it))));
}

/** Draws the area and the line of a series, with a gap where a point is missing. */
function curve(points, peak, tone) {
  const runs = [[]];
  points.forEach((value, at) => {
    if (value === null) runs.push([]);
    else runs.at(-1).push([at + 1 - points.length, peak ? ((-100 * value) / peak).toFixed(1) : 0]);
  });
  const drawn = runs.filter((run) => run.length);
  const area = drawn.map((run) => `M${run[0][0]},0L${run.join(" ")}V0Z`).join("");
  const line = drawn.map((run) => `M${run[0]}L${run.join(" ")}`).join("");
  return [h("path.area", { class: tone, d: area }), h("path.line", { class: tone, d: line })];
}
