// Requests to the gateway. Paths are relative, because a proxy may serve it under a sub-path.

import { query, quote } from "./bytes.js";

const TIMEOUT_MS = 15_000;
/** The size at which a page of large records ends. */
export const PAGE_BYTES = 1 << 20;
/** The token lasts as long as the tab, and is not shared with other paths of the same host. */
const TOKEN = `zmesh-token:${location.pathname}`;

export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (value) => sessionStorage.setItem(TOKEN, value),
  clear: () => sessionStorage.removeItem(TOKEN),
};

/** A template tag that percent-encodes the names in a path. */
export function path(parts, ...names) {
  if (names.some((name) => name === "." || name === "..")) {
    throw new Error('A browser cannot request the name "." or "..": use the command line.');
  }
  return String.raw(parts, ...names.map(quote));
}

/** Converts the `next` link of a response to a relative path. */
export const relative = (link) => link.slice(link.lastIndexOf("/v1/") + 1);

/** Returns the JSON of a response. */
export const get = async (to, parameters) => (await send("GET", to + query(parameters))).json;

/** Like `get`, but returns null for something that does not exist. */
export function find(to, parameters) {
  return get(to, parameters).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
}

/** Keeps the digits of integers that a number would round, for `JSON.stringify`. */
export function exactly(_name, value, context) {
  const isRounded = Number.isInteger(value) && !Number.isSafeInteger(value);
  return isRounded && context?.source && JSON.rawJSON ? JSON.rawJSON(context.source) : value;
}

/** Sends a request. Throws an error with the `status` and `effect` of a failed one. */
export async function send(method, to, { headers, body, reviver } = {}) {
  const authorization = token.get() && { authorization: `Bearer ${token.get()}` };
  const options = { method, body, headers: { ...headers, ...authorization } };
  const effect = method === "GET" ? "none" : "unknown";
  let response, text;
  try {
    response = await fetch(to, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    text = await response.text();
  } catch {
    throw Object.assign(new Error("the node does not respond"), { effect });
  }
  const isJson = response.headers.get("content-type")?.startsWith("application/json");
  const json = isJson && text ? JSON.parse(text, reviver) : null;
  // A proxy that compresses responses marks their tags as weak.
  if (response.ok) return { json, tag: response.headers.get("etag")?.replace(/^W\//, "") };
  const error = new Error(json?.message ?? `the response is HTTP ${response.status}`);
  throw Object.assign(error, { status: response.status, effect: json?.effect ?? effect });
}
