// The position in a long list, and the way back and forth.

import { h, redraw } from "./dom.js";
import { count } from "./format.js";

/** The first row that is shown of each list that the console has in full. */
const starts = new Map();
addEventListener("hashchange", () => starts.clear(), { capture: true });

/**
 * A link keeps its place and its focus while it leads nowhere. Each step is the props of its link,
 * or nothing.
 */
function pager(start, shown, total, steps) {
  const step = ([text, props]) =>
    h("a.button", props ? { tabindex: 0, ...props } : { tabindex: -1, role: "link", "aria-disabled": "true" }, text);
  const range = shown > 0 && `${count(start + 1)}–${count(start + shown)}`;
  const isAlone = shown > 0 && !Object.values(steps).some(Boolean);
  return h("nav.tools.pager", { "aria-label": "Pages" },
    h("span.quiet", null, range, range && total >= start + shown && ` of ${count(total)}`),
    !isAlone && Object.entries(steps).map(step));
}

/** Returns one page of `rows`, and its pager if there are more. `name` identifies the list. */
export function pageOf(rows, name, length) {
  if (rows.length <= length) return [rows, null];
  const start = Math.min(starts.get(name) ?? 0, Math.floor((rows.length - 1) / length) * length);
  const go = (to) => ({
    href: location.hash,
    onclick(event) {
      event.preventDefault();
      starts.set(name, to);
      redraw();
    },
  });
  const page = rows.slice(start, start + length);
  return [page, pager(start, page.length, rows.length, {
    First: start > 0 && go(0),
    Previous: start > 0 && go(start - length),
    Next: start + length < rows.length && go(start + length),
  })];
}

/**
 * The pager of a list that the node sends page by page. `address` makes the address of a page from its
 * `from` and the number of rows before it, `at`. The node's cursors only lead forward, so the tab
 * remembers from where each page was reached.
 */
export function cursorPager(address, { from, at = 0 }, { shown = 0, next, total }) {
  const own = address({ from, at: Number(at) || null });
  const following = next != null && address({ from: next, at: Number(at) + shown });
  const previous = from != null && sessionStorage.getItem(`before:${own}`);
  return pager(Number(at), shown, total, {
    First: from != null && { href: address({}) },
    Previous: previous && { href: previous },
    Next: following && { href: following, onclick: () => sessionStorage.setItem(`before:${following}`, own) },
  });
}
