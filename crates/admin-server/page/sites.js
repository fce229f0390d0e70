// Renders the links between the sites.

import { element } from "./dom.js";
import { badge } from "./table.js";
import { abbreviate } from "./units.js";

/**
 * @typedef {import('./api').SiteStatus} Site
 * @typedef {{ tone: import('./model.js').Tone, text: string }} State
 */

/** @param {number} ms */
const time = (ms) => `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;

/**
 * Returns the sites that have members, if there are several.
 * @param {Site[]} sites
 */
export function sitesInUse(sites) {
  const found = sites.filter((site) => typeof site.reachable === "boolean");
  return found.length > 1 ? found : [];
}

/**
 * Summarises a site as the responding member sees it.
 * @param {Site} site
 * @returns {State}
 */
export function siteState({ reachable, alive, members, lost, round_trip_ms }) {
  const count = `${alive} of ${members + lost} alive`;
  if (!reachable) return { tone: "bad", text: `unreachable, ${count}` };
  return { tone: alive < members + lost ? "warn" : "good", text: round_trip_ms === null ? count : `${count}, ${time(round_trip_ms)} away` };
}

/**
 * Summarises a link by the reports of both ends.
 * @param {Site} one
 * @param {Site} other
 * @returns {State}
 */
function linkState(one, other) {
  const reports = [...one.links.filter(({ to }) => to === other.name), ...other.links.filter(({ to }) => to === one.name)];
  const [first] = reports;
  if (first === undefined) return { tone: "idle", text: "unknown" };
  if (reports.some(({ reachable }) => !reachable)) return { tone: "bad", text: "down" };
  return { tone: "good", text: first.round_trip_ms === null ? "up" : time(first.round_trip_ms) };
}

/**
 * Names the links that are down, or else those that are unknown.
 * @param {Site[]} sites
 * @returns {State}
 */
export function linkSummary(sites) {
  const links = sites.flatMap((one, at) => sites.slice(at + 1).map((other) => ({ ...linkState(one, other), name: `${one.name} to ${other.name}` })));
  const worst = links.find(({ tone }) => tone === "bad") ?? links.find(({ tone }) => tone === "idle");
  if (worst === undefined) return { tone: "good", text: "all links up" };
  return { tone: worst.tone, text: `link ${worst.text}: ${abbreviate(links.filter(({ tone }) => tone === worst.tone).map(({ name }) => name))}` };
}

/**
 * Renders the matrix of links, or nothing with one site.
 * @param {import('./model.js').Snapshot} snapshot
 */
export function linkTable({ members }) {
  const sites = sitesInUse(members.sites);
  if (sites.length === 0) return [];
  /** @param {State} state */
  const cell = (state) => element("td", { class: state.tone }, badge(state));
  const rows = sites.map((from) => element("tr", { key: from.name }, element("th", { scope: "row" }, from.name),
    ...sites.map((to) => (to === from ? element("td", {}, "-") : cell(linkState(from, to))))));
  const empty = members.sites.filter((site) => !sites.includes(site)).map(({ name }) => name);
  return [
    element("h2", {}, "Links between sites"),
    element("div", { class: "wide", role: "region", "aria-label": "Round-trip times between sites", tabindex: "0" }, element("table", {},
      element("thead", {}, element("tr", {}, ...["Site", ...sites.map(({ name }) => name)].map((name) => element("th", { scope: "col" }, name)))),
      element("tbody", {}, ...rows))),
    ...(empty.length > 0 ? [element("p", { class: "hint" }, `Sites without known members: ${abbreviate(empty)}`)] : []),
  ];
}
