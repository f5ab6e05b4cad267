// The records of a topic: their columns, their details, and the position that a user enters.

import { PAGE_BYTES, get, orNull, path } from "../api.js";
import { count, moment } from "../format.js";
import { live } from "../live.js";
import { chips, code, details, empty, facts, quiet } from "../parts.js";
import { printable, textOf } from "../text.js";
import { excerpt, valueOf } from "../value.js";

const keyOf = (record) => printable(textOf(record.key, record.key_encoding));

/** The columns for the key and the value of a record. */
export const CONTENT = [
  ["Key", (it) => (it.key == null ? "–" : excerpt({ value: it.key, encoding: it.key_encoding })), "mono key"],
  ["Value", (it) => (it.value == null ? quiet("(removed)") : excerpt(it)), "mono excerpt"],
];

/** The columns of a table of records. `select` makes the link that opens an offset. */
export function recordColumns(select) {
  return [["Offset", (it) => select(it.offset), "number"], ["Time", (it) => moment(it.timestamp)], ...CONTENT];
}

/** Reads up to `limit` records. A response ends early if they are large. */
export async function readRecords(topic, from, limit) {
  return (await get(path`v1/topics/${topic}/records`, { from, limit, bytes: PAGE_BYTES, decode: true })).records;
}

/** The details of one record. A record never changes, so it is read once. */
export function recordDetails(topic, offset, close) {
  const to = path`v1/topics/${topic}/records/${offset}`;
  const source = live(to, () => get(to, { decode: true }).catch(orNull), () => Infinity);
  return details(offset, `Record ${offset}`, close, null, source.show((record) => {
    if (!record) return empty("The topic does not have this record.");
    const headers = Object.entries(record.headers ?? {}).map((it) => printable(it.join(": ")));
    return [
      facts(
        ["Time", moment(record.timestamp)],
        ["Key", record.key != null && code(keyOf(record))],
        ["Headers", headers.length > 0 && chips(headers)]),
      valueOf(record),
    ];
  }));
}

/** Returns the offset that a text stands for: first, end, a number, -N for the last N, or a time. */
export async function offsetOf(topic, input) {
  const { first, end } = await get(path`v1/topics/${topic}`);
  const text = input.trim().toLowerCase().replace(/(?<=\d),(?=\d{3})/g, "");
  if (text === "first" || text === "end") return text === "end" ? end : first;
  if (/^-\d+$/.test(text)) return Math.max(first, end + Number(text));
  if (/^\d+$/.test(text)) {
    if (Number(text) >= first && Number(text) <= end) return Number(text);
    throw new Error(`${topic} begins at offset ${count(first)} and ends at ${count(end)}`);
  }
  const time = /^\d{4}-\d\d-\d\d/.test(text) ? Date.parse(text.toUpperCase().replace(/^(.{10})$/, "$1 00:00").replace(" ", "T")) : NaN;
  if (Number.isNaN(time)) {
    throw new Error(`enter first, end, an offset, -10 for the last ten records, or a time such as ${moment(Date.now())}`);
  }
  // Finds the first record at or after that time, by binary search.
  let [low, high] = [first, end];
  while (low < high) {
    const middle = Math.floor((low + high) / 2);
    const [record] = await readRecords(topic, middle, 1);
    if (record?.timestamp < time) low = record.offset + 1;
    else high = middle;
  }
  return low;
}
