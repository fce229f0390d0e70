// Renders a service's settings and backends, on its own page.

import * as model from "./model.js";
import { actionButton, badge, cell, controls, heads, linkTo, notes, occupancyCell, rateCell, verbs } from "./table.js";
import { element } from "./dom.js";
import { counted, number } from "./units.js";

/** @typedef {import('./model.js').Snapshot} Snapshot */

/** Backends beyond this many are collapsed. Those with problems come first. */
const BACKENDS_SHOWN = 25;

/** @type {Record<model.ServiceStatus["source"], string>} */
const SOURCES = { file: "this member's configuration file", api: "the cluster's catalog", kubernetes: "a Kubernetes Service" };

/**
 * Renders a service's settings, its takeover, and how its VIP is advertised.
 * @param {Snapshot} snapshot
 * @param {model.ServiceStatus} service
 * @returns {import('./dom.js').Tree[]}
 */
export function serviceFacts(snapshot, service) {
  if (service.parts) return service.parts.flatMap((part) => [element("h3", {}, `At ${part.site}: `, linkTo(part.name)), ...serviceFacts(snapshot, part)]);
  const vip = snapshot.status.vips.find((vip) => vip.address === service.address);
  const members = service.active_members === undefined ? "" : `; on the members, ${service.active_members} active`;
  const states = [...(service.takeover ? [model.takeoverState(service.takeover)] : []), ...model.advertisements(service, snapshot.label, vip)];
  return [element("p", {}, `${model.settings(service)}${members}; defined by ${SOURCES[service.source]}`), ...states.map((state) => element("p", {}, badge(state)))];
}

/**
 * Renders a service's backends.
 * @param {Snapshot} snapshot
 * @param {model.ServiceStatus} service
 */
export function backendList(snapshot, service) {
  const problems = model.problemFinder(snapshot.problems)(service);
  const rows = model.backendRows(service, problems);
  const folded = rows.slice(BACKENDS_SHOWN);
  const troubled = folded.filter(({ state }) => model.hasProblem(state.tone)).length;
  const mayAdd = service.source === "api" && service.active_members === undefined;
  const hasRivals = problems.some(({ code }) => code === "several_primaries");
  const imbalance = model.imbalance(service);
  const mayRebalance = imbalance !== null && service.affinity_timeout_ms === undefined;
  return [
    element("div", { class: "heading" }, element("h3", {}, "Backends"), badge(hasRivals ? { tone: "bad", text: "several primaries" } : model.usableBackends(service)), imbalance !== null && badge(imbalance),
      (mayAdd || mayRebalance) && element("span", { class: "controls" },
        mayRebalance && actionButton(service.name, { "data-service": service.name }, "rebalance"),
        mayAdd && actionButton(`to ${service.name}`, { "data-service": service.name }, "add"))),
    rows.length > 0 && backendTable(snapshot, service, rows.slice(0, BACKENDS_SHOWN), service.usage),
    folded.length > 0 && element("details", {}, element("summary", {}, `${number(folded.length)} more${troubled > 0 ? `, ${number(troubled)} with problems` : ""}`),
      backendTable(snapshot, service, folded, undefined)),
    rows.length > 0 && service.protocol === "tcp" && element("p", { class: "hint" },
      "Completed, Retried and Abandoned count the last minute's handshakes. Retried ones are clients that got no answer. Abandoned ones ended after one SYN, as refused connections and scans do. Bytes out are counted only in total."),
  ].flatMap((tree) => tree || []);
}

/** The title and the `Handshakes` field of each outcome's column. */
const OUTCOMES = /** @type {const} */ ([["Completed", "completed"], ["Retried", "retried"], ["Abandoned", "abandoned"]]);

/** The title and the `Rates` field of each rate's column. */
const RATES = /** @type {const} */ ([["New/s", "connections_per_second"], ["Packets/s", "packets_per_second"], ...model.BYTE_RATES]);

/**
 * @param {Snapshot} snapshot
 * @param {model.ServiceStatus} service
 * @param {ReturnType<typeof model.backendRows>} rows
 * @param {model.Usage | undefined} totals the figures of the last row, if it has one
 */
function backendTable({ label }, service, rows, totals) {
  const outcomes = service.protocol === "tcp" ? OUTCOMES : [];
  const hasSources = service.method === "snat" && !service.parts;
  const hasSites = service.backends.some((backend) => backend.site !== undefined);
  const figures = ["Check", "Weight", ...(hasSources ? ["Sources"] : []), "Active", "Half-open", ...[...outcomes, ...RATES].map(([title]) => title)];
  const head = heads(["Backend", "State", ...(hasSites ? ["Site"] : [])], figures, true);
  /** @param {model.Usage | undefined} usage */
  const usageCells = (usage) => [
    cell("Active", usage?.active),
    cell("Half-open", usage?.half_open),
    ...outcomes.map(([title, field]) => cell(title, usage?.handshakes?.[field])),
    ...RATES.map(([title, field]) => rateCell(title, usage?.rates[field])),
  ];
  return element(
    "table",
    { "aria-label": `Backends of ${service.name}`, class: "full" },
    element("thead", {}, element("tr", {}, ...head)),
    element("tbody", {}, ...rows.flatMap(({ backend, state, remark }) => {
      const key = model.backendKey(backend);
      return [
        element(
          "tr",
          { key, class: model.hasProblem(state.tone) && state.tone },
          element("th", { scope: "row" }, backend.name ?? key, backend.name !== undefined && element("span", { class: "address" }, key)),
          element("td", { class: "state-cell" }, badge(state)),
          hasSites && element("td", { "data-name": "Site" }, backend.site ?? "-"),
          element("td", { class: "number", "data-name": "Check" }, checkTime(backend.check_ms)),
          cell("Weight", backend.weight),
          hasSources && occupancyCell("Sources", backend.sources),
          ...usageCells(backend.usage),
          controls(`${backend.name ?? key} of ${service.name}`, { "data-service": service.name, "data-backend": key }, backendVerbs(service, backend)),
        ),
        ...notes(key, head.length, remark || balanceRemark(backend), model.overridden(backend.overridden, label, service.source)),
      ];
    })),
    totals !== undefined && element("tfoot", {}, element("tr", {}, element("th", { scope: "row" }, "Total"), element("td", { colspan: String(3 + [hasSources, hasSites].filter(Boolean).length) }),
      ...usageCells(totals), element("td", {}))),
  );
}

/** @param {model.BackendStatus} backend */
function balanceRemark({ slow_start_percent, drain, pinned_clients = 0 }) {
  if (slow_start_percent !== undefined) return `slow start, at ${slow_start_percent} % of its weight`;
  return drain && pinned_clients > 0 ? `${counted(pinned_clients, "client")} within affinity_timeout` : "";
}

/** @param {number | undefined} ms */
const checkTime = (ms) => (ms === undefined ? "-" : `${ms < 10 ? ms.toFixed(1) : number(Math.round(ms))} ms`);

/**
 * Returns the actions that apply to a backend. Only the listed backends of applied services can be removed here.
 * @param {model.ServiceStatus} service
 * @param {model.BackendStatus} backend
 * @returns {import('./actions.js').Verb[]}
 */
function backendVerbs(service, backend) {
  if (backend.removed) return [];
  return service.source === "api" && backend.member === undefined ? [...verbs(backend), "remove"] : verbs(backend);
}
