// Keys and values are bytes. The console holds them as binary strings, with one byte per character.

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const hex = (character) => character.charCodeAt(0).toString(16).padStart(2, "0");

/** Returns the bytes of text, or of a field of the API with its encoding. */
export function bytesOf(text, encoding) {
  if (encoding === "base64") return atob(text);
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}

/** Returns bytes as readable text. Control characters, and bytes that are not UTF-8, become \xNN. */
export function textOf(bytes) {
  const escape = (character) => `\\x${hex(character)}`;
  try {
    const text = strict.decode(Uint8Array.from(bytes, (it) => it.charCodeAt(0)));
    return text.replace(/[\0-\x1f\x7f]/g, escape);
  } catch {
    return bytes.replace(/[^ -~]/g, escape);
  }
}

/** Percent-encodes bytes. */
export const quote = (bytes) => String(bytes).replace(/[^\w.~-]/g, (it) => `%${hex(it)}`);

/** Builds a query string, with its "?", from the parameters that are not null. */
export function query(parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value != null);
  return given.map(([name, value], at) => `${at ? "&" : "?"}${name}=${quote(value)}`).join("");
}

/** Parses a query string without its "?". */
export function parseQuery(text) {
  const byte = (_, digits) => String.fromCharCode(parseInt(digits, 16));
  const pairs = [...text.matchAll(/(\w+)=([^&]*)/g)];
  return Object.fromEntries(pairs.map(([, name, it]) => [name, it.replace(/%([\da-f]{2})/gi, byte)]));
}
