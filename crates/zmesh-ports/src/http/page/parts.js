// The building blocks of the views.

import { query } from "./bytes.js";
import { h, render } from "./dom.js";

/** The number of rows in a table, beyond which a filter has to narrow it. */
const ROWS_MAX = 200;

export const href = (view, parameters) => `#/${view}${query(parameters)}`;
export const link = (view, parameters, ...content) => h("a", { href: href(view, parameters) }, content);
export const nodeLink = (name) => link("node", { name }, name);
export const topicLink = (topic) => link("topic", { topic }, topic);
export const groupLink = (topic, group) => link("group", { topic, group }, group);

/** A tone is "good", "warning", "critical" or "accent". */
export const badge = (text, tone) => h("span.badge", { class: tone }, text);
export const toned = (text, tone) => h("span", { class: tone && `toned ${tone}` }, text);
export const quiet = (...content) => h("span.quiet", null, content);
export const code = (text) => h("code", null, text);
export const empty = (...content) => h("p.empty", null, content);
export const button = (text, onclick, props) => h("button", { type: "button", onclick, ...props }, text);
export const chips = (texts) => h("span.chips", null, texts.map(code));

/** The title of a view, with what belongs beside it. */
export function heading(title, ...rest) {
  return h("div.heading", null, h("h1", { tabindex: -1 }, title), rest);
}

/** A titled box. `tools` are shown beside the title. */
export function card(title, tools, ...content) {
  const head = h("header", null, h("h2", null, title), h("div.tools", null, tools));
  return h("section.card", { "aria-label": title }, head, content);
}

/** A row of large figures, each [label, value, note, address]. */
export function tiles(...all) {
  const tile = ([label, value, note, href]) =>
    h(href ? "a.card.tile" : "div.card.tile", { href }, quiet(label), h("b", null, value), quiet(note));
  return h("div.tiles", null, all.map(tile));
}

/** A list of [name, value]; those without a value are omitted. */
export function facts(...all) {
  const known = all.filter(([, value]) => value != null && value !== false);
  return h("dl.facts", null, known.map(([name, it]) => h("div", null, h("dt", null, name), h("dd", null, it))));
}

/** A table. A column is [title, cell, class], and `key` identifies a row. */
export function table(rows, key, columns, ifEmpty) {
  if (!rows.length) return empty(ifEmpty);
  const head = columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title));
  const cells = (row) => columns.map(([, cell, kind]) => h("td", { class: kind }, cell(row)));
  const body = rows.slice(0, ROWS_MAX).map((row) => h("tr", { key: key(row) }, cells(row)));
  return h("div.scroll", null,
    h("table", null, h("thead", null, h("tr", null, head)), h("tbody", null, body)),
    rows.length > ROWS_MAX && empty(`The first ${ROWS_MAX} of ${rows.length} rows are shown.`));
}

/** A search box, and the test of whether some texts contain its input. */
export function filter(app, label) {
  let wanted = "";
  const oninput = (event) => {
    wanted = event.target.value.trim().toLowerCase();
    app.redraw();
  };
  return {
    input: h("input", { key: label, type: "search", placeholder: label, "aria-label": label, oninput }),
    matches: (...texts) => texts.flat().some((text) => text.toLowerCase().includes(wanted)),
  };
}

/** A form that passes its fields to `submit`. */
export function form(props, submit, ...content) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit(Object.fromEntries(new FormData(event.target)));
  };
  return h("form", { ...props, onsubmit }, content);
}

/** Asks before something that cannot be undone. Resolves to whether the user has agreed. */
export function confirmed(question, action, refusal = "Cancel") {
  const dialog = document.getElementById("question");
  render(dialog, [
    h("p", { id: "question-text" }, question),
    h("div.tools", null,
      button(refusal, () => dialog.close()),
      button(action, () => dialog.close("yes"), { class: "danger" })),
  ]);
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(dialog.returnValue === "yes")));
}
