// Shows the value of a key, a record or a job in the same way: formatted JSON, text, or a hex dump.

import { h } from "./dom.js";
import { size } from "./format.js";
import { printable, textOf } from "./text.js";

const TEXT_MAX = 200_000;
const DUMP_MAX = 4_096;
const EXCERPT_MAX = 200;
const DEPTH_MAX = 40;
const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"(\s*:)?|\{\s*\}|\[\s*\]|[{}[\],]|[^\s{}[\],]+/g;
/** The last value with each label. Formatting is costly, and the console redraws twice a second. */
const formatted = new Map();

/** Shows an entry or a record of the API in full. */
export function valueOf({ value, encoding }, label = "Value") {
  const last = formatted.get(label);
  if (last?.value === value && last.encoding === encoding) return last.element;
  const element = h("pre.value", { tabindex: 0, role: "region", "aria-label": label }, content(value, encoding));
  formatted.set(label, { value, encoding, element });
  return element;
}

/** Returns the start of a value as one line. */
export function excerpt({ value, encoding }) {
  const start = textOf(value.slice(0, 2 * EXCERPT_MAX), encoding);
  const line = /^\s*[{["]/.test(start) ? start.replace(/[\r\n\t]\s*/g, "") : start;
  return printable([...line].slice(0, EXCERPT_MAX).join(""));
}

/**
 * Parses JSON, but leaves the values of the fields with these names as text. Parsing them would round
 * large numbers, drop a ".0", and sort numeric keys.
 */
export function parseAround(text, ...names) {
  let [result, copied, start, depth] = ["", 0, null, 0];
  for (const { 0: token, 1: colon, index } of text.matchAll(TOKENS)) {
    const end = index + token.length;
    if (start === null) {
      if (colon && names.includes(token.slice(1, -colon.length - 1))) start = end;
      continue;
    }
    depth += token === "{" || token === "[" ? 1 : token === "}" || token === "]" ? -1 : 0;
    if (depth > 0) continue;
    result += text.slice(copied, start) + JSON.stringify(text.slice(start, end).trim());
    [copied, start] = [end, null];
  }
  return JSON.parse(result + text.slice(copied));
}

function content(value, encoding) {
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
