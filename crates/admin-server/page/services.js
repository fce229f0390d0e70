// Renders the services and their backends.

import * as model from "./model.js";
import { actionButton, badge, cell, controls, hasProblem, notes, verbs, nowrapClass } from "./table.js";
import { element } from "./dom.js";
import { counted, short } from "./units.js";

/**
 * @typedef {import('./dom.js').Tree} Tree
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./members.js').Filter} Filter
 */

/** If a service has more healthy backends than this, they are collapsed so that the others stay visible. */
const HEALTHY_SHOWN = 8;

/** @type {Record<model.ServiceStatus["source"], string>} */
const SOURCES = { file: "Defined in this member's configuration file", api: "Defined in the cluster's catalog", kubernetes: "Defined by a Kubernetes Service" };

/**
 * Renders one card per service.
 * @param {Snapshot} snapshot
 * @param {Filter} filter
 * @returns {Tree[]}
 */
export function serviceList({ services, actions }, filter) {
  if (services.services.length === 0) return [element("p", { class: "none" }, "No services yet. Add one with ", element("code", {}, "phalanx apply"), ".")];
  const shown = services.services
    .filter((service) => !filter.problemsOnly || hasProblem(model.serviceState(service).tone))
    .filter((service) => model.matches(filter.words,
      [service.name, model.endpoint(service), ...service.backends.map(model.backendName)]));
  if (shown.length === 0) return [element("p", { class: "none" }, "No services match the filter.")];
  return shown.map((service) => {
    const state = model.serviceState(service);
    const good = service.backends.filter((backend) => model.backendState(backend).tone === "good");
    const folded = good.length > HEALTHY_SHOWN ? good : [];
    const open = service.backends.filter((backend) => !folded.includes(backend));
    const flows = folded.reduce((sum, backend) => sum + (backend.usage?.active ?? 0), 0);
    return element(
      "article",
      { key: service.name, class: `service ${state.tone}`, "data-source": service.source },
      element("div", { class: "heading" },
        element("h3", {}, service.name),
        element("span", { class: "source", title: SOURCES[service.source] }, `source: ${service.source}`),
        actions.taken && service.source === "api" && element("span", { class: "controls" }, actionButton(`to ${service.name}`, { "data-service": service.name }, "add"))),
      element("p", {}, model.settings(service)),
      element("p", {}, badge(state)),
      service.takeover !== undefined && element("p", {}, badge(model.takeoverState(service.takeover))),
      ...model.advertisements(service).map((way) => element("p", {}, badge(way))),
      (open.length > 0 || service.usage !== undefined) && backendTable(service, open, true, actions.taken),
      folded.length > 0 && element("details", {},
        element("summary", {}, `${folded.length} healthy backends with ${counted(flows, "active connection")}`), backendTable(service, folded, false, actions.taken)),
    );
  });
}

/** The title and the `Rates` field of each rate column. */
const RATES = /** @type {const} */ ([["New/s", "connections_per_second"], ["Packets/s", "packets_per_second"], ["Bytes/s", "bytes_per_second"]]);

/**
 * Renders the cluster's connections and rates.
 * @param {model.Usage | undefined} usage
 */
function usageCells(usage) {
  const rates = RATES.map(([name, field]) => {
    const [digits, letter] = usage ? short(usage.rates[field]) : ["-", ""];
    return element("td", { class: "number rate", "data-name": name }, digits, element("span", { class: "letter" }, letter));
  });
  return [cell("Active", usage?.active ?? null), cell("Closing", usage?.closing ?? null), ...rates];
}

/**
 * @param {model.ServiceStatus} service
 * @param {model.BackendStatus[]} backends the backends to show
 * @param {boolean} showTotals whether to add a row with the service's totals
 * @param {boolean} hasActions whether to show action buttons
 */
function backendTable(service, backends, showTotals, hasActions) {
  const titles = [["Backend", ""], ["State", ""], ["Weight", "number"], ["Active", "number"], ["Closing", "number"], ...RATES.map(([name]) => [name, "number rate"])];
  const columns = titles.length + (hasActions ? 1 : 0);
  return element(
    "table",
    { "aria-label": `Backends of ${service.name}`, class: "full" },
    element("thead", {}, element("tr", {}, ...titles.map(([title = "", kind = ""]) => element("th", { scope: "col", class: kind }, title)),
      hasActions && element("th", { scope: "col" }, element("span", { class: "visually-hidden" }, "Actions")))),
    element("tbody", {}, ...backends.flatMap((backend) => {
      const name = model.backendName(backend);
      return [
        element(
          "tr",
          { key: name },
          element("th", { scope: "row", class: backend.port === undefined ? nowrapClass(name) : `${nowrapClass(backend.address)} with-port` }, name),
          element("td", { class: "state-cell" }, badge(model.backendState(backend))),
          cell("Weight", backend.weight),
          ...usageCells(backend.usage),
          hasActions && controls(`${name} of ${service.name}`, { "data-service": service.name, "data-backend": name }, backendVerbs(service, backend)),
        ),
        ...notes(name, columns, backend.overridden, model.downReason(backend), service.source),
      ];
    })),
    showTotals && service.usage !== undefined && element("tfoot", {}, element("tr", {}, element("th", { scope: "row" }, "Total"), element("td", { class: "state-cell" }), element("td", {}),
      ...usageCells(service.usage), hasActions && element("td", {}))),
  );
}

/**
 * Returns the actions that apply to a backend. Only the backends of applied services can be removed here.
 * @param {model.ServiceStatus} service
 * @param {model.BackendStatus} backend
 * @returns {import('./actions.js').Verb[]}
 */
function backendVerbs(service, backend) {
  if (backend.removed) return [];
  return service.source === "api" ? [...verbs(backend), "remove"] : verbs(backend);
}
