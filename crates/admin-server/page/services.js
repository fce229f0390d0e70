// Renders the list of services, one page of it at a time.

import * as model from "./model.js";
import { badge, cell, heads, linkTo, rateCell } from "./table.js";
import { element } from "./dom.js";
import { compareNames, number, short } from "./units.js";

/**
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./members.js').Filter} Filter
 */

/** The number of services on one page of the list. */
const PAGE_SIZE = 20;

/** The most backends in a service's row. */
const BACKENDS_SHOWN = 12;

/** More services than this do not fit a screen with their backends, so they get one line each. */
const DETAILED_SERVICES = 8;

/** The most troubled backends in such a line. */
const TROUBLED_SHOWN = 3;

/**
 * The title of each column of traffic, and its figure.
 * @type {[string, (usage: model.Usage) => number | undefined][]}
 */
const FIGURES = [
  ["Active", (usage) => usage.active],
  ["New/s", (usage) => usage.rates.connections_per_second],
  ["Bytes/s in", (usage) => usage.rates.bytes_per_second],
  ["Bytes/s out", (usage) => usage.rates.reply_bytes_per_second],
];

/**
 * Renders one row per service. The worst come first, unless the user has chosen a column or reversed the order. Equal ones are sorted by name.
 * @param {Snapshot} snapshot
 * @param {Filter} filter
 */
export function serviceList({ entries: services, problems }, filter) {
  if (services.length === 0) return [element("p", { class: "none" }, "No services yet. Add one with ", element("code", {}, "phalanx apply"), ".")];
  const problemsOf = model.problemFinder(problems);
  const isCompact = services.length > DETAILED_SERVICES;
  const order = isCompact ? filter.serviceOrder : "State";
  const isReversed = isCompact && filter.serviceReverse;
  const figure = FIGURES.find(([title]) => title === order)?.[1];
  /** @type {(row: { service: model.ServiceStatus, tone: model.Tone }) => number} */
  const rank = ({ service, tone }) => (figure ? -((service.usage && figure(service.usage)) ?? -1) : order === "State" ? model.WORST_FIRST[tone] : 0);
  const rows = services
    .map((service) => {
      const [backends, [worst]] = [model.usableBackends(service), problemsOf(service)];
      const problem = worst && { tone: model.TONES[worst.severity], text: worst.code };
      return { service, backends, problem, tone: problem && backends.tone !== "bad" ? problem.tone : backends.tone };
    })
    .filter(({ tone }) => !filter.problemsOnly || model.hasProblem(tone))
    .filter(({ service }) => filter.words === "" || model.matches(filter.words, [service.name, ...(service.parts ?? [service]).flatMap((part) => [part.name, part.site ?? "", model.endpoint(part)]),
      ...problemsOf(service).map(({ code }) => code),
      ...service.backends.flatMap((backend) => [model.backendKey(backend), backend.name ?? "", backend.site ?? "", model.backendState(backend).text])]))
    .sort((a, b) => rank(a) - rank(b) || compareNames(a.service.name, b.service.name));
  if (isReversed) rows.reverse();
  if (rows.length === 0) return [element("p", { class: "none" }, "No services match the filter.")];
  const last = Math.ceil(rows.length / PAGE_SIZE) - 1;
  const page = Math.min(filter.page, last);
  const shown = rows.slice(page * PAGE_SIZE, (page + 1) * PAGE_SIZE);
  /**
   * @param {string} title
   * @param {string} [kind]
   */
  const head = (title, kind = "") => element("th", { scope: "col", class: kind, "aria-sort": isCompact && order === title && ((figure !== undefined) !== isReversed ? "descending" : "ascending") },
    isCompact ? element("button", { type: "button", "data-order": title }, title) : title);
  const table = element(
    "table",
    { class: isCompact ? "full compact" : "full", "aria-labelledby": "services-title" },
    element("thead", {}, element("tr", {}, head("Service"), head("State"), ...heads([isCompact ? "Troubled backends" : "Backends"], []),
      ...FIGURES.map(([title]) => head(title, "number")))),
    element("tbody", {}, ...shown.map(({ service, backends, problem, tone }) => element(
      "tr",
      { key: service.name, class: model.hasProblem(tone) && tone },
      element("th", { scope: "row" }, linkTo(service.name), " ", ...(service.parts ?? [service]).map((part) => element("span", { class: "address endpoint" }, model.endpoint(part)))),
      element("td", { class: "state-cell" }, badge(backends), problem ? badge(problem) : null),
      element("td", { class: "servers" }, backendStates(model.backendRows(service, problemsOf(service)), isCompact)),
      cell("Active", service.usage?.active),
      rateCell("New/s", service.usage?.rates.connections_per_second),
      ...model.BYTE_RATES.map(([title, field]) => rateCell(title, service.usage?.rates[field])),
    ))),
  );
  if (last === 0) return [table];
  /**
   * A disabled button would lose the keyboard focus.
   * @param {string} title
   * @param {number} to
   */
  const turn = (title, to) => element("button", { type: "button", ...(to < 0 || to > last ? { "aria-disabled": "true" } : { "data-page": String(to) }) }, title);
  const range = `${number(page * PAGE_SIZE + 1)} to ${number(page * PAGE_SIZE + shown.length)} of ${number(rows.length)} `;
  return [table, element("p", { class: "controls pager" }, range, turn("Previous", page - 1), turn("Next", page + 1))];
}

/**
 * Renders a box for each backend, or in a compact list for the troubled ones.
 * @param {ReturnType<typeof model.backendRows>} all
 * @param {boolean} isCompact
 */
function backendStates(all, isCompact) {
  const rows = isCompact ? all.filter(({ state }) => model.hasProblem(state.tone)) : all;
  if (rows.length === 0) return null;
  const boxes = rows.slice(0, isCompact ? TROUBLED_SHOWN : BACKENDS_SHOWN).map(({ backend, state, remark }) => {
    const key = model.backendKey(backend);
    return element("li", { key, class: state.tone, title: remark === "" ? key : `${key}: ${remark}` },
      badge({ tone: state.tone, text: backend.name ?? key }), " ", element("span", { class: "hint" }, state.text),
      backend.usage !== undefined && !isCompact && element("span", { class: "address" }, load(backend.usage)));
  });
  const more = rows.length - boxes.length;
  return element("ul", {}, ...boxes, more > 0 && element("li", { class: "none" }, `and ${number(more)} more`));
}

/**
 * Describes a backend's load. Short connections show only in the rates.
 * @param {model.Usage} usage
 */
const load = ({ active, rates }) => `${number(active)} active, ${short(rates.connections_per_second).join("")} new/s, ${short(rates.bytes_per_second).join(" ")}B/s in`;
