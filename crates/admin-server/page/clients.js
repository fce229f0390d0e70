// Renders connections, and the clients that have them.

import { blockButton, blocksOf } from "./blocks.js";
import { element } from "./dom.js";
import * as model from "./model.js";
import { badge, cell, heads, linkTo, linkToClient, memberList } from "./table.js";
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
    element("th", { scope: "row" }, linkToClient(prefix), blockOf(prefix) ? " (blocked)" : ""),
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
 * Renders the button that blocks a client in all services, or clears that block.
 * @param {Snapshot} snapshot
 * @param {string} prefix
 */
export function clientControls(snapshot, prefix) {
  const block = blocksOf(snapshot, null).find((one) => one.prefix === prefix && one.service === null);
  return block ? [badge({ tone: "idle", text: "blocked" }), blockButton("unblock", block)] : [blockButton("block", { prefix, service: null })];
}

/**
 * Renders the first of a service's connections, or of a client's.
 * @param {Snapshot} snapshot
 * @param {"service" | "client"} page
 * @param {import('./api').Connections} answer
 */
export function connectionList(snapshot, page, { connections, matched, coverage }) {
  if (connections.length === 0) return [...gap(snapshot, coverage), element("p", { class: "none" }, "No matching connections in the selected state. Short connections are listed as closed.")];
  const rows = connections.map(({ protocol, client, service, backend, closed, state, idle_ms, age_ms, owner, backup }) => {
    const key = model.backendKey(backend);
    const name = model.serviceNamed(snapshot, service.name)?.backends.find((one) => model.backendKey(one) === key)?.name;
    const source = model.socket(client.address, client.port);
    const target = model.socket(service.address, service.port);
    const texts = { Backend: name ?? key, State: closed ? "closed" : state, Owner: snapshot.label(owner), Backup: backup === null ? "none" : snapshot.label(backup) };
    return element("tr", {},
      element("th", { scope: "row" }, page === "service" ? linkToClient(source) : source),
      page === "client" && element("td", { "data-name": "Service" }, service.name === null ? target : linkTo(service.name)),
      ...Object.entries(texts).map(([title, text]) => element("td", { "data-name": title }, text)),
      ...Object.entries({ Idle: idle_ms, Age: age_ms }).map(([title, ms]) => element("td", { class: "number", "data-name": title }, ms === undefined ? "-" : roughDuration(ms))),
      page === "client" && element("td", { class: "controls" },
        element("button", { type: "button", "data-explain": `${protocol} ${source} ${target}`, "aria-label": `Explain ${source} to ${target}` }, "Explain")));
  });
  const head = heads(["Client", ...(page === "client" ? ["Service"] : []), "Backend", "State", "Owner", "Backup"], ["Idle", "Age"], page === "client");
  return [
    ...gap(snapshot, coverage),
    element("div", { class: "wide", role: "region", "aria-label": "List of connections", tabindex: "0" },
      element("table", { class: "full connections" }, element("thead", {}, element("tr", {}, ...head)), element("tbody", {}, ...rows))),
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
