// Formats numbers, times and lists.

/** @param {number} count */
export function number(count) {
  return String(count).replace(/\B(?=(\d{3})+$)/g, ",");
}

/**
 * @param {number} count
 * @param {string} one
 * @param {string} [many]
 */
export function counted(count, one, many = `${one}s`) {
  return `${number(count)} ${count === 1 ? one : many}`;
}

/**
 * Formats an approximate duration in a single unit.
 * @param {number} ms
 */
export function roughDuration(ms) {
  const seconds = Math.round(ms / 1000);
  if (seconds < 100) return `${seconds} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 2 * 86_400) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86_400)} days`;
}

/**
 * Formats a duration as the CLI does: `1m 1s 500ms`.
 * @param {number} ms
 */
export function exactDuration(ms) {
  /** @type {[string, number][]} */
  const units = [["h", 3_600_000], ["m", 60_000], ["s", 1000], ["ms", 1]];
  const days = Math.floor(ms / 86_400_000);
  const parts = days > 0 ? [`${days}day${days > 1 ? "s" : ""}`] : [];
  let rest = ms % 86_400_000;
  for (const [unit, length] of units) {
    if (rest >= length) parts.push(`${Math.floor(rest / length)}${unit}`);
    rest %= length;
  }
  return parts.join(" ") || "0s";
}

// `toLocaleTimeString` would create a format in each call, which is slow.
const TIME = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/**
 * Formats a time of day, with the date unless it is today.
 * @param {Date} at
 * @param {Date} now
 */
export function timeOfDay(at, now) {
  const time = TIME.format(at);
  return at.toDateString() === now.toDateString() ? time : `${DAY.format(at)} ${time}`;
}

/** The SI prefixes. */
const SI_PREFIXES = ["", "k", "M", "G", "T", "P"];

/**
 * Formats a rate as at most three digits and an SI prefix, so that the column keeps its width.
 * @param {number} value
 * @returns {[string, string]}
 */
export function short(value) {
  let [rest, large] = [value, 0];
  // A value that would round to 1000 gets the next prefix.
  while (rest >= 999.5 && large < SI_PREFIXES.length - 1) [rest, large] = [rest / 1000, large + 1];
  const isWhole = rest >= 9.95 || (large === 0 && Number.isInteger(rest));
  return [isWhole ? String(Math.round(rest)) : rest.toFixed(1), SI_PREFIXES[large] ?? ""];
}

/** The maximum number of names in an abbreviated list. */
const MAX_NAMED = 3;

/**
 * Lists the first few names, and counts the rest.
 * @param {string[]} names
 */
export function abbreviate(names) {
  const more = names.length - MAX_NAMED;
  return names.slice(0, MAX_NAMED).join(", ") + (more > 0 ? `, and ${more} more` : "");
}

/** Orders names so that `web-2` precedes `web-10`. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;
