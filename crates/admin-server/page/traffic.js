// Renders the whole cluster's connections, and its rates with graphs of the last minutes.

import { element } from "./dom.js";
import { number, roughDuration, short } from "./units.js";

/**
 * @typedef {import('./dom.js').Tree} Tree
 * @typedef {import('./model.js').Snapshot} Snapshot
 */

/** The title and the `Rates` field of each graph. */
const GRAPHS = /** @type {const} */ ([
  ["New connections per second", "connections_per_second"], ["Packets per second", "packets_per_second"], ["Bytes per second from clients", "bytes_per_second"],
  ["Bytes per second to clients", "reply_bytes_per_second"],
]);

/** The length of one interval of the history. */
const STEP_MS = 5000;

/** The size of a graph's coordinate system. It is stretched to its tile. */
const [WIDTH, HEIGHT] = [300, 40];

/**
 * Renders one tile for the connections, and one for each rate.
 * @param {Snapshot} snapshot
 */
export function trafficTiles({ status: { usage, history } }) {
  if (usage === null) return [element("p", { class: "none" }, "Counting the cluster's connections.")];
  return [
    tile("Active connections", number(usage.active), element("p", {}, `${number(usage.half_open)} half-open, ${number(usage.closing)} closing`), element("p", { class: "hint" }, "Totals of the whole cluster.")),
    ...GRAPHS.flatMap(([title, field]) => {
      // With DSR, no reply passes the members.
      const rate = usage.rates[field];
      return rate === undefined ? [] : [tile(title, withPrefix(rate), ...graph(history.map((rates) => rates[field] ?? 0)))];
    }),
  ];
}

/** @param {number} value */
const withPrefix = (value) => short(value).join(" ").trim();

/**
 * @param {string} title
 * @param {string} value
 * @param {...Tree} details
 */
function tile(title, value, ...details) {
  return element("div", { class: "tile figure" }, element("h2", {}, title), element("p", { class: "value" }, value), ...details);
}

/**
 * Renders a graph whose vertical axis runs from zero to the peak, and its caption.
 * @param {number[]} values oldest first
 */
function graph(values) {
  if (values.length < 2) return [element("div", { class: "graph" }), element("p", { class: "hint" }, "no history yet")];
  const peak = Math.max(...values);
  const points = values.map((value, at) => `${(at / (values.length - 1) * WIDTH).toFixed(1)},${(HEIGHT * (1 - value / (peak || 1))).toFixed(1)}`).join(" ");
  return [
    element("svg", { class: "graph", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      element("polygon", { points: `0,${HEIGHT} ${points} ${WIDTH},${HEIGHT}` }), element("polyline", { points })),
    element("p", { class: "hint" }, `last ${roughDuration(values.length * STEP_MS)}, peak ${withPrefix(peak)}`),
  ];
}
