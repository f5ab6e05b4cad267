// Locks and elections, with their holders and those who wait.
//
// A lock is a queue of leased keys _lock/NAME/NUMBER. The oldest key holds it, and each key's value
// names its owner.

import { get, relative } from "../api.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { live } from "../live.js";
import { empty, filter, heading, link, nodeLink, none, quiet, table } from "../parts.js";
import { printable, textOf } from "../text.js";
import { excerpt } from "../value.js";

const PREFIX = "_lock/";
const PAGE = 1000;
const PAGES_MAX = 5;
const WAITERS_SHOWN = 5;

export function locks(app) {
  const search = filter("Filter by lock or holder");

  async function load() {
    const pages = [await get("v1/keys", { prefix: PREFIX, limit: PAGE })];
    while (pages.at(-1).next && pages.length < PAGES_MAX) pages.push(await get(relative(pages.at(-1).next)));
    const queues = new Map();
    for (const entry of pages.flatMap((page) => page.keys).filter((it) => it.lease)) {
      const key = textOf(entry.key, entry.key_encoding);
      const name = printable(key.slice(PREFIX.length, key.lastIndexOf("/")));
      if (!queues.has(name)) queues.set(name, []);
      queues.get(name).push({ ...entry, key });
    }
    const all = [...queues].map(([name, queue]) => {
      const [holder, ...waiters] = queue.sort((a, b) => a.created - b.created);
      return { name, holder, waiters };
    });
    return { all, isCut: Boolean(pages.at(-1).next) };
  }

  function owner(entry) {
    if (app.mesh.nodes.some((it) => it.node === entry.value)) return nodeLink(entry.value);
    return excerpt(entry) || quiet(`lease ${entry.lease}`);
  }

  const list = ({ all, isCut }) => [
    table(all.filter((it) => search.matches(it.name, excerpt(it.holder))), (it) => it.name, [
      ["Lock", (it) => link("keys", { prefix: PREFIX, key: it.holder.key }, it.name), "wrap"],
      ["Holder", (it) => owner(it.holder), "wrap"],
      ["Fencing token", (it) => it.holder.created, "number"],
      ["Lease", (it) => it.holder.lease, "number"],
      ["Waiting", (it) => count(it.waiters.length), "number"],
      ["Next in line", (it) => it.waiters.slice(0, WAITERS_SHOWN).map((it, at) => [at > 0 && ", ", owner(it)]), "wrap"],
    ], none(app, "held locks")),
    isCut && empty("There are more locks than the console lists. The queue of the last one may be incomplete."),
  ];
  return () => [heading("Locks", search.input), h("section.card", null, live("locks", load).show(list))];
}
