// Renders a service's connections and its top clients.

import { blockButton, blocksOf } from "./blocks.js";
import { element } from "./dom.js";
import * as model from "./model.js";
import { cell, heads, memberList } from "./table.js";
import { counted, number, roughDuration } from "./units.js";

/** @typedef {import('./model.js').Snapshot} Snapshot */

/**
 * Renders the clients with the most connections.
 * @param {Snapshot} snapshot
 * @param {string} service
 * @param {import('./api').TopClients} top
 */
export function topClients(snapshot, service, { clients, connections, approximate, coverage }) {
  if (clients.length === 0) return [...gap(snapshot, coverage), element("p", { class: "none" }, "No clients.")];
  const blocks = blocksOf(snapshot, service);
  /** @param {string} prefix */
  const blockOf = (prefix) => blocks.find((block) => block.prefix === prefix);
  const rows = clients.map(({ prefix, established, half_open, closed }) => element(
    "tr",
    { key: prefix },
    element("th", { scope: "row" }, prefix, blockOf(prefix) ? " (blocked)" : ""),
    cell("Established", established),
    cell("Half-open", half_open),
    cell("Closed", closed),
    element("td", { class: "controls" }, blockButton(blockOf(prefix) ? "unblock" : "block", blockOf(prefix) ?? { prefix, service })),
  ));
  return [
    ...gap(snapshot, coverage),
    element("table", { class: "full", "aria-labelledby": "top-title" },
      element("thead", {}, element("tr", {}, ...heads(["Client"], ["Established", "Half-open", "Closed"], true))), element("tbody", {}, ...rows)),
    element("p", { class: "hint" }, `All clients have ${counted(connections, "connection")}.${approximate ? " They are so many that a count may be too low." : ""}`),
  ];
}

/**
 * Renders the first of a service's connections.
 * @param {Snapshot} snapshot
 * @param {model.ServiceStatus} service
 * @param {import('./api').Connections} answer
 */
export function connectionList(snapshot, service, { connections, matched, coverage }) {
  if (connections.length === 0) return [...gap(snapshot, coverage), element("p", { class: "none" }, "No matching connections.")];
  const names = new Map(service.backends.map((backend) => [model.backendKey(backend), backend.name]));
  const rows = connections.map(({ client, backend, closed, state, idle_ms, owner, backup }) => {
    const key = model.backendKey(backend);
    const values = [names.get(key) ?? key, closed ? "closed" : state, snapshot.label(owner), backup === null ? "none" : snapshot.label(backup)];
    return element("tr", {}, element("th", { scope: "row" }, model.socket(client.address, client.port)),
      ...values.map((value) => element("td", {}, value)), element("td", { class: "number" }, roughDuration(idle_ms)));
  });
  return [
    ...gap(snapshot, coverage),
    element("div", { class: "wide", role: "region", "aria-labelledby": "connections-title", tabindex: "0" }, element("table", {},
      element("thead", {}, element("tr", {}, ...heads(["Client", "Backend", "State", "Owner", "Backup"], ["Idle"]))), element("tbody", {}, ...rows))),
    element("p", { class: "hint" }, `${matched > connections.length ? `The first ${number(connections.length)} of ` : ""}${counted(matched, "connection")}.`),
  ];
}

/**
 * @param {Snapshot} snapshot
 * @param {import('./api').Coverage} coverage
 */
function gap(snapshot, { complete, missing }) {
  if (complete) return [];
  const cause = missing.length > 0 ? `${memberList(snapshot, missing)} could not be asked` : "they are moving between members";
  return [element("p", { class: "notice" }, `Some connections may be missing: ${cause}.`)];
}
