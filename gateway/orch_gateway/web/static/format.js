// Formats numbers, times and links to views as text.

export const MINUTE_MS = 60e3;

/** A duration in milliseconds, in its largest unit: "3 min". */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} d`;
}

/** The local time of day of a Unix time in milliseconds: "14:02:11". */
export function clock(at, withSeconds = true) {
  return new Date(at).toTimeString().slice(0, withSeconds ? 8 : 5);
}

/** Formats a date: "26 Dec". */
export const shortDate = (at) => SHORT_DATE.format(at);
const SHORT_DATE = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/** Formats a day of this or the last week: "Sat 26". */
export const weekday = (at) => `${WEEKDAY.format(at)} ${new Date(at).getDate()}`;
const WEEKDAY = new Intl.DateTimeFormat("en-GB", { weekday: "short" });

/** A time of this or the last week, with its day unless that is today: "14:02", or "Sat 26, 14:02". */
export function recentTime(at, withSeconds = false) {
  const isToday = new Date(at).toDateString() === new Date().toDateString();
  return `${isToday ? "" : `${weekday(at)}, `}${clock(at, withSeconds)}`;
}

/** A time of day, with its date unless that is today: "14:02:11", or "26 Dec 14:02". */
export function moment(at) {
  const isToday = new Date(at).toDateString() === new Date().toDateString();
  return isToday ? clock(at) : `${shortDate(at)} ${clock(at, false)}`;
}

/** A size in binary units: "1.5 GiB". */
export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), units.length - 1);
  const value = count / 1024 ** power;
  return `${Number(value.toFixed(value < 10 ? 1 : 0))} ${units[power]}`;
}

/** A number of CPU cores, without the unit. */
export const cores = (count) => count.toFixed(count < 0.995 ? 2 : 1);

/** A share from 0 to 1: "42 %". */
export const percent = (share) => `${Math.round(share * 100)} %`;

/** A count with its noun: "1 task", "2 tasks". */
export const plural = (count, noun, nouns = `${noun}s`) => `${count} ${count === 1 ? noun : nouns}`;

/** Text with a capital first letter and a full stop. */
export const sentence = (text) => text && text[0].toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? "" : ".");

/** Orders objects by their names, so that "node-2" comes before "node-10". */
export const byName = (first, second) => collator.compare(first.name, second.name);
const collator = new Intl.Collator("en", { numeric: true });

/** The link to a view: `link("services", name)`. */
export const link = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

/** Returns the link to the logs of a stack or service during a chart's step, and a text that names that period. */
export function logsDuring(name, start, step) {
  const since = Math.floor(start / MINUTE_MS) * MINUTE_MS;
  const until = Math.ceil((start + step) / MINUTE_MS) * MINUTE_MS;
  return { href: link("logs", name, `${since}-${until}`), text: `${recentTime(since)} to ${clock(until, false)}` };
}

/** Strips escape sequences from output, and makes characters visible that would hide or reorder text. */
export function plain(text) {
  const visible = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(ESCAPE_SEQUENCE, "").replace(/\r\n/g, "\n").replace(CONTROL_CHARACTER, visible);
}
const ESCAPE_SEQUENCE = /\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(\x07|\x1b\\)|\(B)/g;
const CONTROL_CHARACTER = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu;

/** A count with separators: "12,000". */
export const number = (count) => count.toLocaleString("en");
