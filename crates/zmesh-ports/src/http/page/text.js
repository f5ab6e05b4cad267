// Keys, ids and values as text. A byte that is no part of UTF-8 becomes a lone surrogate, as in
// Python's file names, so that any key is a string and returns to the node unchanged.

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const SEQUENCE = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[\x80-\xff]/g;
const SURROGATES = 0xdc00;
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

const hex = (number, digits) => number.toString(16).padStart(digits, "0");
const isByte = (character) => /\p{Surrogate}/u.test(character);
const byteOf = (character) => character.charCodeAt(0) & 0xff;

/** Decodes a string that has one byte per character. */
function decode(binary) {
  return binary.replace(SEQUENCE, (sequence) => {
    const bytes = Uint8Array.from(sequence, byteOf);
    try {
      return strict.decode(bytes);
    } catch {
      return String.fromCharCode(...Array.from(bytes, (byte) => SURROGATES + byte));
    }
  });
}

/** Returns the text of a field of the API with its encoding. */
export const textOf = (field, encoding) => (encoding === "base64" ? decode(atob(field)) : field);

/** Returns text as one line, with the escapes of the command line for what a reader cannot see. */
export function printable(text) {
  return text.replace(/[\p{Surrogate}\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu, (it) =>
    ESCAPES[it] ?? (isByte(it) ? `\\x${hex(byteOf(it), 2)}` : `\\u${hex(it.charCodeAt(0), 4)}`));
}

/** Encodes text in base64. */
export const base64 = (text) => btoa(quote(text).replace(/%(..)/g, byteOfDigits));

/** Percent-encodes text. */
export function quote(text) {
  return String(text).replace(/[^\w.~-]/gu, (it) => (isByte(it) ? `%${hex(byteOf(it), 2)}` : encodeURIComponent(it)));
}

/** Builds a query string, with its "?", from the parameters that are not null. */
export function query(parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value != null);
  return given.map(([name, value], at) => `${at ? "&" : "?"}${name}=${quote(value)}`).join("");
}

/** Parses a query string. */
export function parseQuery(text) {
  const unquote = (value) => value.replace(/(%[\da-f]{2})+/gi, (it) => decode(it.replace(/%(..)/g, byteOfDigits)));
  return Object.fromEntries(Array.from(text.matchAll(/(\w+)=([^&]*)/g), ([, name, it]) => [name, unquote(it)]));
}

function byteOfDigits(_, digits) {
  return String.fromCharCode(parseInt(digits, 16));
}
