// One key: its attributes and value, and the forms that create, edit and delete it.
//
// Every write is conditional, so it never overwrites a change that the user has not seen.

import { find, get, path, send } from "../api.js";
import { bytesOf, query, textOf } from "../bytes.js";
import { h } from "../dom.js";
import { count, duration, size } from "../format.js";
import { button, card, confirmed, empty, facts, form, href, quiet } from "../parts.js";
import { valueOf } from "../value.js";

/** The largest value, in characters, that the editor opens. */
const EDITED_MAX = 1 << 20;

/** The panel beside the tree. It calls `changed` after a write. */
export function keyPanel(app, { prefix, key, create }, changed) {
  const address = (name = key) => path`v1/keys/${name}`;
  /** The attributes of the key with its `tag`; null if it does not exist. */
  let entry;
  /** The value with its `tag` and `bytes`, and the value from which the open editor has started. */
  let content, edited;
  let mayWrite = false;

  async function load() {
    if (!key) return;
    const found = await send("GET", path`v1/ttl/${key}`).catch((error) => {
      if (error.status !== 404) throw error;
    });
    if (found?.json.type === "string" && found.tag !== content?.tag) {
      const { json, tag } = await send("GET", address());
      const bytes = json.encoding === "base64" ? atob(json.value).length : new Blob([json.value]).size;
      content = { ...json, tag, bytes };
    }
    mayWrite = (await get("v1/whoami", { key })).may.includes("write");
    entry = found ? { ...found.json, tag: found.tag } : null;
  }

  /** Sends a write with its `condition`, and reports `conflict` if that does not hold. */
  async function write(method, to, condition, value, conflict) {
    const headers = { ...condition, ...(value && { "content-type": "application/json" }) };
    await send(method, to, { headers, body: JSON.stringify(value) }).catch((error) => {
      throw error.status === 412 ? new Error(conflict) : error;
    });
    changed();
  }

  const save = ({ value }) => app.act(async () => {
    // A write without them would make the key permanent.
    const now = await find(path`v1/ttl/${key}`);
    const kept = now?.lease ? { lease: now.lease } : { ttl: now?.ttl_ms == null ? null : `${now.ttl_ms || 1}ms` };
    const conflict = "the key has changed since you began to edit it. Copy your text, cancel, and edit again.";
    const body = { value, encoding: edited.encoding };
    await write("PUT", address() + query(kept), { "if-match": edited.tag }, body, conflict);
    edited = null;
    return "Saved.";
  });

  const add = (fields) => app.act(async () => {
    const name = bytesOf(fields.key);
    const to = address(name) + query({ ttl: bytesOf(fields.ttl.trim()) || null });
    await write("PUT", to, { "if-none-match": "*" }, { value: fields.value }, "the key exists already.");
    location.hash = href("keys", { prefix, key: name });
    return "Created.";
  });

  async function remove() {
    const { tag } = entry;
    if (!(await confirmed(`Delete ${textOf(key)}?`, "Delete"))) return;
    await app.act(async () => {
      await write("DELETE", address(), { "if-match": tag }, undefined, "the key has changed in the meantime.");
      return "Deleted.";
    });
  }

  function edit(wanted) {
    // A text area changes line endings, so such a value is edited as base64.
    const hasReturns = wanted?.encoding !== "base64" && wanted?.value.includes("\r");
    edited = hasReturns ? { ...wanted, value: btoa(bytesOf(wanted.value)), encoding: "base64" } : wanted;
    app.redraw();
    document.querySelector(wanted ? "textarea" : "#edit")?.focus();
  }

  function editor() {
    return form({ key: "edit", class: "fields" }, save,
      field(edited.encoding === "base64" ? "Value, in base64" : "Value", textarea(edited.value)),
      edited.tag !== entry?.tag && h("p.toned.warning", { role: "alert" }, "The key has changed in the meantime."),
      h("div.tools", null, h("button.primary", null, "Save"), button("Cancel", () => edit(null))));
  }

  function creator() {
    return form({ key: "create", class: "fields" }, add,
      field("Key", h("input", { name: "key", required: true, value: textOf(prefix) })),
      field("Value", textarea("")),
      field("TTL, such as 30s or 2h (optional)", h("input", { name: "ttl" })),
      h("div.tools", null, h("button.primary", null, "Create")));
  }

  function render() {
    if (create) return card("New key", null, creator());
    if (!key) return h("section.card", null, empty("Select a key."));
    if (edited) return card(textOf(key), null, editor());
    if (!entry) return card(textOf(key), null, empty(entry === null ? "This key does not exist." : app.placeholder()));
    const isString = entry.type === "string";
    const tools = !mayWrite ? quiet("read-only") : [
      isString && content.value.length <= EDITED_MAX && button("Edit", () => edit(content), { id: "edit" }),
      button("Delete", remove),
    ];
    return card(textOf(key), tools,
      facts(
        ["Type", entry.type],
        isString ? ["Size", size(content.bytes)] : ["Length", count(entry.length)],
        ["TTL", entry.ttl_ms === undefined ? "none" : duration(entry.ttl_ms / 1000)],
        ["Lease", entry.lease],
        ["Revision", entry.revision],
        ["Version", entry.version]),
      isString ? valueOf(content) : empty(`Read the items of this ${entry.type} through the Redis port.`));
  }

  return { load, render };
}

const field = (label, input) => h("label", null, label, input);
const textarea = (text) => h("textarea", { name: "value", rows: 14, spellcheck: "false" }, text);
