// One key: its attributes and value, and the forms that create, edit and delete it.
//
// Every write is conditional, so it never overwrites a change that the user has not seen.

import { actionButton, actionForm, submitButton } from "../actions.js";
import { get, orNull, path, request } from "../api.js";
import { h, redraw } from "../dom.js";
import { age, count, size } from "../format.js";
import { live } from "../live.js";
import { button, card, empty, facts, field, href, quiet } from "../parts.js";
import { base64, printable, query } from "../text.js";
import { valueOf } from "../value.js";

/** The largest value, in characters, that the editor opens. */
const EDITED_MAX = 1 << 20;

/** Returns the attributes of a key with its `tag`, `mayWrite` and for a string its `content`; or null. */
async function loadKey(key, previous) {
  const found = await request("GET", path`v1/ttl/${key}`).catch(orNull);
  if (!found) return null;
  let content = previous?.content;
  if (found.json.type === "string" && found.tag !== content?.tag) {
    const { json, tag } = await request("GET", path`v1/keys/${key}`);
    content = { ...json, tag, bytes: json.encoding === "base64" ? atob(json.value).length : new Blob([json.value]).size };
  }
  return { ...found.json, tag: found.tag, content, mayWrite: (await get("v1/whoami", { key })).may.includes("write") };
}

/** Sends a write with its `condition`, and reports `conflict` if that does not hold. */
function write(action, method, to, condition, value, conflict) {
  const headers = { ...condition, ...(value && { "content-type": "application/json" }) };
  return action.send(method, to, { headers, body: JSON.stringify(value), takesKey: true }).catch((error) => {
    throw error.status === 412 ? new Error(conflict) : error;
  });
}

/** Returns the function that draws the panel beside the tree. */
export function keyPanel({ prefix, key, create }) {
  /** The content from which the open editor has started. */
  let edited;

  async function save(action, { value }) {
    const own = edited;
    // A write without them would make the key permanent. A retry must be the same request.
    if (!own.kept) {
      const now = await get(path`v1/ttl/${key}`).catch(orNull);
      own.kept = now?.lease ? { lease: now.lease } : { ttl: now?.ttl_ms == null ? null : `${now.ttl_ms || 1}ms` };
    }
    const conflict = "the key has changed since you began to edit it. Copy your text, cancel, and edit again";
    const body = { value, encoding: own.encoding };
    await write(action, "PUT", path`v1/keys/${key}` + query(own.kept), { "if-match": own.tag }, body, conflict)
      .catch((error) => {
        own.kept = null;
        throw error;
      });
    edit(null);
    return `Saved ${printable(key)}.`;
  }

  async function add(action, { key, ttl, value }) {
    const to = path`v1/keys/${key}` + query({ ttl: ttl.trim() || null });
    await write(action, "PUT", to, { "if-none-match": "*" }, { value }, "the key exists already");
    location.hash = href("keys", { prefix, key });
    return `Created ${printable(key)}.`;
  }

  const remove = ({ tag }) => async (action) => {
    await action.confirm(`Delete ${printable(key)}?`, "Delete");
    await write(action, "DELETE", path`v1/keys/${key}`, { "if-match": tag }, undefined, "the key has changed in the meantime");
    return `Deleted ${printable(key)}.`;
  };

  function edit(content) {
    // A text area changes line endings, so such a value is edited as base64.
    const hasReturns = content?.encoding !== "base64" && content?.value.includes("\r");
    edited = content && (hasReturns ? { ...content, value: base64(content.value), encoding: "base64" } : { ...content });
    redraw();
    document.querySelector(content ? "textarea" : "#edit")?.focus();
  }

  function editor(entry) {
    return actionForm({ key: "edit", class: "fields" }, save,
      field(edited.encoding === "base64" ? "Value, in base64" : "Value", textarea(edited.value)),
      !edited.kept && entry !== undefined && edited.tag !== entry?.tag &&
        h("p.toned.warning", { role: "alert" }, "The key has changed in the meantime."),
      h("div.tools", null, submitButton("Save", { class: "primary" }), button("Cancel", () => edit(null))));
  }

  function creator() {
    return actionForm({ key: "create", class: "fields" }, add,
      field("Key", h("input", { name: "key", required: true, value: printable(prefix) })),
      field("Value", textarea("")),
      field("TTL, such as 30s or 2h (optional)", h("input", { name: "ttl" })),
      h("div.tools", null, submitButton("Create", { class: "primary" })));
  }

  function tools(entry) {
    if (!entry.mayWrite) return quiet("read-only");
    const isEditable = entry.type === "string" && entry.content.value.length <= EDITED_MAX;
    return [isEditable && button("Edit", () => edit(entry.content), { id: "edit" }), actionButton("Delete", remove(entry))];
  }

  return () => {
    if (create) return card("New key", null, creator());
    if (!key) return h("section.card", null, empty("Select a key."));
    const source = live(`key ${key}`, (previous) => loadKey(key, previous));
    if (edited) return card(printable(key), null, editor(source.data));
    return card(printable(key), source.data && tools(source.data), source.show(describe));
  };
}

function describe(entry) {
  if (!entry) return empty("This key does not exist.");
  const isString = entry.type === "string";
  return [
    facts(
      ["Type", entry.type],
      isString ? ["Size", size(entry.content.bytes)] : ["Length", count(entry.length)],
      ["TTL", entry.ttl_ms === undefined ? "none" : age(entry.ttl_ms)],
      ["Lease", entry.lease],
      ["Revision", entry.revision],
      ["Version", entry.version]),
    isString ? valueOf(entry.content) : empty(`Read the items of this ${entry.type} through the Redis port.`),
  ];
}

const textarea = (text) => h("textarea", { name: "value", rows: 14, spellcheck: "false" }, text);
