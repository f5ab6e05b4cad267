// The building blocks of the views.

import { h, redraw } from "./dom.js";
import { pageOf } from "./paging.js";
import { query } from "./text.js";

/** The number of rows on one page of a table. */
const ROWS_MAX = 50;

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

/** The details of a selected row, beside its list. `key` identifies the row, and `close` is an address. */
export function details(key, title, close, tools, ...content) {
  const head = h("header", null, h("h2", { tabindex: -1 }, title),
    h("div.tools", null, tools, h("a.button.close", { href: close }, "Close")));
  return h("section.card.details", { key: `details ${key}`, "aria-label": title }, head, content);
}

/** The text of an empty list, in which the access policy may hide something. */
export function none({ caller }, things, hint = "") {
  return caller.is_restricted ? `${caller.name} sees no ${things}. It sees only those on which it has a right.`
    : `No ${things} found. ${hint}`;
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
  const [page, pager] = pageOf(rows, columns.map(([title]) => title).join(), ROWS_MAX);
  const body = page.map((row) => h("tr", { key: key(row) }, cells(row)));
  return [h("div.scroll", null, h("table", null, h("thead", null, h("tr", null, head)), h("tbody", null, body))), pager];
}

/** A search box, and the test of whether some texts contain its input. */
export function filter(label) {
  let wanted = "";
  const oninput = (event) => {
    wanted = event.target.value.trim().toLowerCase();
    redraw();
  };
  return {
    input: h("input", { key: label, type: "search", placeholder: label, "aria-label": label, oninput }),
    isEmpty: () => !wanted,
    matches: (...texts) => texts.flat().some((text) => text.toLowerCase().includes(wanted)),
  };
}

/** A form that passes its fields and its element to `submit`. */
export function form(props, submit, ...content) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit(Object.fromEntries(new FormData(event.target)), event.target);
  };
  return h("form", { ...props, onsubmit }, content);
}

/** An input with its label above it. */
export const field = (label, input) => h("label", null, label, input);

/** An input in a row of tools, whose label is its placeholder. */
export const input = (name, label, props) => h("input", { name, placeholder: label, "aria-label": label, ...props });
