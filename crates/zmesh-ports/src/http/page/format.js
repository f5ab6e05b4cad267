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

export const duration = orDash((seconds) => {
  const units = [["d", 86_400], ["h", 3_600], ["min", 60]];
  const [unit, length] = units.find(([, length]) => seconds >= length) ?? ["s", 1];
  return `${Math.floor(seconds / length)} ${unit}`;
});

/** Formats milliseconds since the Unix epoch in local time, as 2026-01-31 23:59:59. */
export const moment = orDash((ms) => new Date(ms).toLocaleString("sv"));
export const zonedMoment = orDash((ms) => new Date(ms).toLocaleString("sv", { timeZoneName: "short" }));
export const clock = (ms) => moment(ms).slice(11);

export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
