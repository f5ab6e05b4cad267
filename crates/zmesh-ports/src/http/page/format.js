// Formats numbers, sizes and times. A missing value is a dash.

const orDash = (format) => (value) => (Number.isFinite(value) ? format(value) : "–");
const digits = (value, maximumFractionDigits) => value.toLocaleString("en", { maximumFractionDigits });
const rounded = (value) => digits(value, Math.abs(value) < 10 ? 1 : 0);

export const count = orDash((value) => digits(value, 0));
export const rate = orDash((value) => `${rounded(value)}/s`);
export const latency = orDash((seconds) =>
  seconds < 1 ? `${digits(seconds * 1000, seconds < 0.001 ? 2 : seconds < 0.01 ? 1 : 0)} ms` : `${rounded(seconds)} s`,
);

export const size = orDash((bytes) => {
  const power = Math.floor(Math.log2(Math.max(bytes, 1)) / 10);
  return `${rounded(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
});

/** The units of the command line, in milliseconds. */
const UNITS = { year: 31_557_600_000, month: 2_630_016_000, day: 86_400_000, h: 3_600_000, m: 60_000, s: 1_000, ms: 1 };

function units(ms) {
  const parts = Object.entries(UNITS).flatMap(([unit, length]) => {
    const number = Math.floor(ms / length);
    ms -= number * length;
    return number > 0 ? `${number}${unit}${unit.length > 2 && number > 1 ? "s" : ""}` : [];
  });
  return parts.length ? parts : ["0s"];
}

/** Formats the milliseconds of a setting exactly, as 1m 30s. */
export const duration = orDash((ms) => units(ms).join(" "));
/** Formats milliseconds that keep changing, in whole seconds and with the two largest units. */
export const age = orDash((ms) => units(Math.max(0, ms - (ms % 1_000))).slice(0, 2).join(" "));

/** Formats milliseconds since the Unix epoch in local time, as 2026-01-31 23:59:59. */
export const moment = orDash((ms) => new Date(ms).toLocaleString("sv"));
export const zonedMoment = orDash((ms) => new Date(ms).toLocaleString("sv", { timeZoneName: "short" }));
export const clock = (ms) => moment(ms).slice(11);

export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);

/** Ends a message of the node with a full stop. It may begin with a name, whose case stays. */
export const sentence = (text) => text.replace(/^(?:the|a|no|it|this|there) /, (it) => it[0].toUpperCase() + it.slice(1)).replace(/\.?$/, ".");
