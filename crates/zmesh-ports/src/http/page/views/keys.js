// The keys as a tree, beside the selected key. A folder is loaded when it opens, a page at a time.

import { get, relative } from "../api.js";
import { bytesOf, textOf } from "../bytes.js";
import { h } from "../dom.js";
import { count, duration, plural, size } from "../format.js";
import { badge, button, card, empty, form, heading, href, quiet } from "../parts.js";
import { keyPanel } from "./key.js";

const PAGE = 100;
/** The member reads the values for their sizes, and ends a page after so many bytes. */
const VALUE_BYTES = 16 << 20;

/** The open folders by prefix, each { rows, next }, or null until it is loaded. */
const folders = new Map();

export function keys(app, { prefix = "", key, create }) {
  const reload = () => folders.forEach((_, folder) => folders.set(folder, null));
  const panel = keyPanel(app, { prefix, key, create }, reload);
  // Keep the tree while the user moves within it.
  if (key === undefined && create === undefined) folders.clear();
  const ends = [...(key?.startsWith(prefix) ? key : "").matchAll(/[/:]/g)].map((it) => it.index + 1);
  for (const folder of [prefix, ...ends.filter((end) => end > prefix.length).map((end) => key.slice(0, end))]) {
    if (!folders.has(folder)) folders.set(folder, null);
  }

  async function load() {
    const missing = [...folders].filter(([, page]) => !page).map(async ([folder]) => {
      const page = await get("v1/tree", { prefix: folder, limit: PAGE, bytes: VALUE_BYTES });
      if (folders.has(folder)) folders.set(folder, page);
    });
    await Promise.all([...missing, panel.load()]);
  }

  const toggle = (folder) => app.act(() => void (folders.delete(folder) || folders.set(folder, null)));
  const more = (page) => app.act(async () => {
    const link = page.next;
    const { rows, next } = await get(relative(link));
    if (page.next === link) Object.assign(page, { rows: [...page.rows, ...rows], next });
  });

  /** Lists a folder. Names are shown without their first `depth` bytes. */
  function branch(folder, depth) {
    const page = folders.get(folder);
    if (!page) return empty(app.placeholder());
    if (!page.rows.length && !page.next) return empty("No keys found.");
    return h("ul.tree", null,
      page.rows.map((it) => row(it, depth)),
      page.next && h("li", { key: "" }, button("Show more", () => more(page), { class: "row more" })));
  }

  function row(it, depth) {
    const name = bytesOf(it.key, it.key_encoding);
    const label = h("span.label", null, textOf(name.slice(depth)) || "(this prefix)");
    if (it.type === "folder") {
      const keys = quiet(it.has_more ? `${count(it.keys)}+ keys` : plural(it.keys, "key"));
      const props = { class: "row", "aria-expanded": String(folders.has(name)) };
      return h("li", { key: name },
        button([label, keys], () => toggle(name), props), folders.has(name) && branch(name, name.length));
    }
    return h("li", { key: name },
      h("a.row", { href: href("keys", { prefix, key: name }), "aria-current": name === key && "true" },
        label,
        it.ttl_ms !== undefined && badge(`TTL ${duration(it.ttl_ms / 1000)}`, "accent"),
        it.lease !== undefined && badge("leased", "accent"),
        badge(it.type),
        h("span.quiet.size", null, it.type === "string" ? size(it.bytes) : plural(it.length, "item"))));
  }

  const search = (fields) => (location.hash = href("keys", { prefix: bytesOf(fields.prefix) }));
  const input = { name: "prefix", type: "search", placeholder: "Prefix", "aria-label": "Prefix" };
  const render = () => [
    heading("Keys",
      form({ class: "tools" }, search, h("input", { ...input, value: textOf(prefix) }), h("button", null, "Find"))),
    h("div.split", null,
      card("Tree",
        [button("Refresh", () => app.act(reload)), h("a.button", { href: href("keys", { prefix, create: 1 }) }, "New key")],
        h("div.scroll.tall", null, branch(prefix, 0))),
      panel.render()),
  ];
  return { load, render };
}
