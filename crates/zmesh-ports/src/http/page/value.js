// Shows the value of a key or a record: formatted JSON, text, or a hex dump.

import { bytesOf, textOf } from "./bytes.js";
import { h } from "./dom.js";
import { size } from "./format.js";

const TEXT_MAX = 200_000;
const DUMP_MAX = 4_096;
const DEPTH_MAX = 40;
const TOKENS = /"(?:[^"\\]|\\.)*"(\s*:)?|\{\s*\}|\[\s*\]|[{}[\],]|[^\s{}[\],]+/g;
/** Formatting is costly, and the console redraws twice a second. */
const formatted = new WeakMap();

/** Shows an entry or a record of the API in full. */
export function valueOf(item) {
  if (!formatted.has(item)) {
    formatted.set(item, h("pre.value", { tabindex: 0, role: "region", "aria-label": item.label ?? "Value" }, content(item)));
  }
  return formatted.get(item);
}

/** Returns the start of a value as one line. */
export function excerpt({ value, encoding }) {
  return encoding === "base64" ? textOf(bytesOf(value.slice(0, 120), encoding)) : value.slice(0, 200);
}

function content({ value, encoding }) {
  const cut = (shown) => h("span.quiet", null, `\n… only the first ${size(shown)} are shown`);
  if (value === "") return h("span.quiet", null, "(empty)");
  if (encoding === "base64") {
    const bytes = atob(value);
    return [dump(bytes.slice(0, DUMP_MAX)), bytes.length > DUMP_MAX && cut(DUMP_MAX)];
  }
  if (value.length > TEXT_MAX) return [value.slice(0, TEXT_MAX), cut(TEXT_MAX)];
  try {
    JSON.parse(value);
  } catch {
    return value;
  }
  return json(value);
}

/** Indents the tokens of valid JSON. Parsing and printing it would round large integers. */
function json(text) {
  let depth = 0;
  const line = (change) => `\n${"  ".repeat(Math.min((depth += change), DEPTH_MAX))}`;
  return Array.from(text.matchAll(TOKENS), ([token, colon]) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    if (token === ",") return token + line(0);
    if (colon) return [h("span.name", null, token.slice(0, -colon.length)), ": "];
    if ("{[".includes(token[0])) return token[0] + token.at(-1);
    return h(token[0] === '"' ? "span.string" : "span.literal", null, token);
  });
}

function dump(bytes) {
  const hex = (number, digits) => number.toString(16).padStart(digits, "0");
  const rows = bytes.match(/[^]{1,16}/g).map((row, at) => {
    const codes = Array.from(row, (it) => hex(it.charCodeAt(0), 2)).join(" ");
    return `${hex(at * 16, 4)}  ${codes.padEnd(47)}  ${row.replace(/[^ -~]/g, ".")}`;
  });
  return rows.join("\n");
}
