// Requests to the gateway. Paths are relative, because a proxy may serve it under a sub-path.

import { query, quote } from "./text.js";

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
export const path = (parts, ...names) => String.raw(parts, ...names.map(quote));

/** Converts the `next` link of a response to a relative path. */
export const relative = (link) => link.slice(link.lastIndexOf("/v1/") + 1);

/** Returns the JSON of a response. */
export const get = async (to, parameters) => (await request("GET", to + query(parameters))).json;

/** Makes null of the error for something that does not exist. */
export const orNull = (error) => (error.status === 404 ? null : Promise.reject(error));

/**
 * Sends a request, and returns the `json`, `text`, `status` and `tag` of its response. The error of
 * a failed one has `effect`, and if the gateway has responded `status`, `code` and `next`.
 */
export async function request(method, to, { headers, body } = {}) {
  if (/\/\.\.?(\/|$)/.test(to.split("?")[0])) {
    const error = new Error('a browser cannot request the name "." or ".."; use the command line');
    throw Object.assign(error, { status: 400, effect: "none" });
  }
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
  const { status } = response;
  const isJson = response.headers.get("content-type")?.startsWith("application/json");
  const json = isJson && text ? JSON.parse(text) : null;
  // A proxy that compresses responses marks their tags as weak.
  if (response.ok) return { json, text, status, tag: response.headers.get("etag")?.replace(/^W\//, "") };
  const error = new Error(json?.message ?? `the response is HTTP ${status}`);
  throw Object.assign(error, { status, code: json?.code, next: json?.next, effect: json?.effect ?? effect });
}
