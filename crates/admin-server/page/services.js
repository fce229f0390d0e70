// Renders the list of services, one page of it at a time.

import * as model from "./model.js";
import { badge, cell, heads, linkTo, rateCell } from "./table.js";
import { element } from "./dom.js";
import { compareNames, number } from "./units.js";

/**
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./members.js').Filter} Filter
 */

/** The number of services on one page of the list. */
const PAGE_SIZE = 20;

/** The most backends in a service's row. */
const BACKENDS_SHOWN = 12;

/**
 * Renders one row per service. The worst come first, and equal ones are sorted by name.
 * @param {Snapshot} snapshot
 * @param {Filter} filter
 */
export function serviceList({ services, problems }, filter) {
  if (services.length === 0) return [element("p", { class: "none" }, "No services yet. Add one with ", element("code", {}, "phalanx apply"), ".")];
  const problemsOf = model.problemFinder(problems);
  const rows = services
    .map((service) => {
      const [backends, [worst]] = [model.usableBackends(service), problemsOf(service)];
      const problem = worst && { tone: model.TONES[worst.severity], text: worst.code };
      return { service, backends, problem, tone: problem && backends.tone !== "bad" ? problem.tone : backends.tone };
    })
    .filter(({ tone }) => !filter.problemsOnly || model.hasProblem(tone))
    .filter(({ service }) => filter.words === "" || model.matches(filter.words, [service.name, model.endpoint(service),
      ...problemsOf(service).map(({ code }) => code), ...service.backends.flatMap((backend) => [model.backendKey(backend), backend.name ?? ""])]))
    .sort((a, b) => model.WORST_FIRST[a.tone] - model.WORST_FIRST[b.tone] || compareNames(a.service.name, b.service.name));
  if (rows.length === 0) return [element("p", { class: "none" }, "No services match the filter.")];
  const last = Math.ceil(rows.length / PAGE_SIZE) - 1;
  const page = Math.min(filter.page, last);
  const shown = rows.slice(page * PAGE_SIZE, (page + 1) * PAGE_SIZE);
  const table = element(
    "table",
    { class: "full", "aria-labelledby": "services-title" },
    element("thead", {}, element("tr", {}, ...heads(["Service", "State", "Backends"], ["Active", "New/s", ...model.BYTE_RATES.map(([title]) => title)]))),
    element("tbody", {}, ...shown.map(({ service, backends, problem, tone }) => element(
      "tr",
      { key: service.name, class: model.hasProblem(tone) && tone },
      element("th", { scope: "row" }, linkTo(service.name), element("span", { class: "address" }, model.endpoint(service))),
      element("td", { class: "state-cell" }, badge(backends), problem ? badge(problem) : null),
      element("td", { class: "servers" }, backendStates(model.backendRows(service, problemsOf(service)))),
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
 * Renders a box for each backend.
 * @param {ReturnType<typeof model.backendRows>} rows
 */
function backendStates(rows) {
  const boxes = rows.slice(0, BACKENDS_SHOWN).map(({ backend, state, remark }) => {
    const key = model.backendKey(backend);
    const active = backend.usage ? `, ${number(backend.usage.active)} active` : "";
    return element("li", { key, class: state.tone, title: remark === "" ? key : `${key}: ${remark}` },
      badge({ tone: state.tone, text: backend.name ?? key }), element("span", { class: "address" }, state.text + active));
  });
  const more = rows.length - boxes.length;
  return element("ul", {}, ...boxes, more > 0 && element("li", { class: "none" }, `and ${number(more)} more`));
}
