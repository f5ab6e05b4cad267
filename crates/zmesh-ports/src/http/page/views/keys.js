// The keys as a tree, beside the selected key. The open folders are polled, as far as they are shown.

import { get, relative } from "../api.js";
import { h, redraw } from "../dom.js";
import { age, count, plural, size } from "../format.js";
import { live } from "../live.js";
import { badge, button, card, empty, form, heading, href, input, none, quiet } from "../parts.js";
import { printable, textOf } from "../text.js";
import { keyPanel } from "./key.js";

const PAGE = 100;
/** The member reads the values for their sizes, and ends a page after so many bytes. */
const VALUE_BYTES = 16 << 20;

/** The number of pages that are shown of each open folder. They stay open when a key is selected. */
const folders = new Map();

async function loadFolder(prefix) {
  const pages = [await get("v1/tree", { prefix, limit: PAGE, bytes: VALUE_BYTES })];
  while (pages.at(-1).next && pages.length < folders.get(prefix)) pages.push(await get(relative(pages.at(-1).next)));
  return { rows: pages.flatMap((it) => it.rows), hasMore: Boolean(pages.at(-1).next) };
}

export function keys(app, { prefix = "", key, create }) {
  const panel = keyPanel({ prefix, key, create });
  const ends = [...(key?.startsWith(prefix) ? key : "").matchAll(/[/:]/g)].map((it) => it.index + 1);
  for (const folder of [prefix, ...ends.map((end) => key.slice(0, end))]) {
    if (!folders.has(folder)) folders.set(folder, 1);
  }

  function toggle(folder) {
    if (!folders.delete(folder)) folders.set(folder, 1);
    redraw();
  }

  /** Lists a folder. Names are shown without their first `depth` characters. */
  function branch(folder, depth) {
    const source = live(`folder ${folder}`, () => loadFolder(folder));
    const more = () => {
      folders.set(folder, folders.get(folder) + 1);
      source.refresh();
    };
    return source.show(({ rows, hasMore }) => (!rows.length && !hasMore ? empty(none(app, "keys")) : h("ul.tree", null,
      rows.map((it) => row(it, depth)),
      hasMore && h("li", { key: "" }, button(`Show more than these ${count(rows.length)}`, more, { class: "row more" })))));
  }

  function row(it, depth) {
    const name = textOf(it.key, it.key_encoding);
    const label = h("span.label", null, printable(name.slice(depth)) || "(this prefix)");
    if (it.type === "folder") {
      const keys = quiet(it.has_more ? `${count(it.keys)}+ keys` : plural(it.keys, "key"));
      const props = { class: "row", "aria-expanded": String(folders.has(name)) };
      return h("li", { key: name },
        button([label, keys], () => toggle(name), props), folders.has(name) && branch(name, name.length));
    }
    return h("li", { key: name },
      h("a.row", { href: href("keys", { prefix, key: name }), "aria-current": name === key && "true" },
        label,
        it.ttl_ms !== undefined && badge(`TTL ${age(it.ttl_ms)}`, "accent"),
        it.lease !== undefined && badge("leased", "accent"),
        badge(it.type),
        h("span.quiet.size", null, it.type === "string" ? size(it.bytes) : plural(it.length, "item"))));
  }

  const search = (fields) => (location.hash = href("keys", { prefix: fields.prefix }));
  return () => [
    heading("Keys", form({ class: "tools", role: "search" }, search,
      input("prefix", "Prefix", { type: "search", value: printable(prefix) }), h("button", null, "Find"))),
    h("div.split", null,
      card("Tree", h("a.button", { href: href("keys", { prefix, create: 1 }) }, "New key"),
        h("div.scroll.tall", null, branch(prefix, 0))),
      panel()),
  ];
}
