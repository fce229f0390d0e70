// Renders the member table.

import * as model from "./model.js";
import { sitesInUse, siteState } from "./sites.js";
import { badge, cell, controls, notes, occupancyCell, verbs } from "./table.js";
import { element } from "./dom.js";
import { abbreviate, compareNames, roughDuration } from "./units.js";

/**
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./model.js').Tone} Tone
 * @typedef {keyof typeof ORDERS} Order
 */

/**
 * The user's filter and sort settings.
 * @typedef {object} Filter
 * @property {string} words show only rows that contain these words
 * @property {boolean} problemsOnly show only rows with problems
 * @property {Order} order the sort key for members
 * @property {boolean} reverse reverse the sort order
 * @property {string} serviceOrder the title of the column by which a large list of services is sorted
 * @property {boolean} serviceReverse reverse the order of the services
 * @property {number} page the page of the list of services, from 0
 */

/**
 * A row of the member table.
 * @typedef {object} Row
 * @property {number} id
 * @property {string} name
 * @property {boolean} isLocal
 * @property {string} address
 * @property {string} site
 * @property {{ tone: Tone, text: string }} state
 * @property {number | null} share
 * @property {number | null} flows the active connections that it owns
 * @property {import('./api').Occupancy | undefined} flowTable
 * @property {string} version
 * @property {number | null} uptime_ms
 * @property {number | null} losses
 * @property {string[]} answers the VIPs for which it answers ARP or NDP
 * @property {string[]} peerings a description of each BGP peering, which only the responding member has
 * @property {string} siteDrain the description of its site's drain, or empty
 * @property {model.MemberStatus | null} member `null` for a lost member
 */

/** @type {(a: Row, b: Row) => number} */
const byName = (a, b) => compareNames(a.name, b.name);

/**
 * The comparator for each sort key.
 * @type {Record<"name" | "site" | "state" | "share" | "flows" | "losses", (a: Row, b: Row) => number>}
 */
export const ORDERS = {
  name: byName,
  site: (a, b) => a.site.localeCompare(b.site) || byName(a, b),
  state: (a, b) => model.WORST_FIRST[a.state.tone] - model.WORST_FIRST[b.state.tone] || byName(a, b),
  share: (a, b) => (b.share ?? -1) - (a.share ?? -1) || byName(a, b),
  flows: (a, b) => (b.flows ?? -1) - (a.flows ?? -1) || byName(a, b),
  losses: (a, b) => (b.losses ?? -1) - (a.losses ?? -1) || byName(a, b),
};

/**
 * @param {Snapshot} snapshot
 * @returns {Row[]}
 */
function rows({ members, status, label }) {
  const reports = new Map(status.members.map((member) => [member.id, member]));
  const { hasBackups } = model.unprotected(members);
  const hasSeparateSites = members.sites.some((site) => site.separate);
  /** @param {string} site */
  const allRows = (site) => members.members.reduce((sum, member) => sum + (hasSeparateSites && member.site !== site ? 0 : member.rows_owned), 0);
  return [
    ...members.members.map((member) => ({
      id: member.id,
      name: label(member.id),
      isLocal: member.id === members.local,
      address: member.address,
      site: member.site,
      state: model.memberState(member, members),
      share: member.rows_owned / Math.max(1, allRows(member.site)),
      flows: reports.get(member.id)?.usage?.active ?? null,
      flowTable: reports.get(member.id)?.flow_table,
      version: member.version,
      uptime_ms: reports.get(member.id)?.uptime_ms ?? null,
      losses: hasBackups ? member.unprotected_flows : null,
      answers: member.answers_for ?? [],
      peerings: member.id === members.local ? (status.peerings ?? []).map(model.peering) : [],
      siteDrain: model.overridden(status.drained_sites?.find(({ site }) => site === member.site)?.overridden ?? null, label),
      member,
    })),
    ...model.lost(members).map((gone) => ({
      id: gone.id,
      name: label(gone.id),
      isLocal: false,
      address: gone.address ?? "",
      site: gone.site ?? "",
      state: { tone: /** @type {Tone} */ ("bad"), text: `lost ${roughDuration(gone.lost_ms)} ago` },
      share: null,
      flows: null,
      flowTable: undefined,
      version: "",
      uptime_ms: null,
      losses: null,
      answers: [],
      peerings: [],
      siteDrain: "",
      member: null,
    })),
  ];
}

/**
 * Renders the member table.
 * @param {Snapshot} snapshot
 * @param {Filter} filter
 */
export function memberTable(snapshot, filter) {
  const all = rows(snapshot);
  /** @param {number} id */
  const codes = (id) => snapshot.problems.filter(({ subject }) => subject.member === id).map(({ code }) => code);
  const matching = all
    .filter((row) => !filter.problemsOnly || model.hasProblem(row.state.tone) || (row.losses ?? 0) > 0)
    .filter((row) => model.matches(filter.words, [row.id, row.name, row.address, row.site, row.version, row.state.text, ...codes(row.id)]));
  // A filter that no member matches is meant for the services.
  const shown = (matching.length > 0 ? matching : all).sort((a, b) => ORDERS[filter.order](a, b) * (filter.reverse ? -1 : 1));
  /**
   * @param {Order} order
   * @param {string} title
   * @param {string} [kind]
   */
  const head = (order, title, kind = "") => element(
    "th",
    { scope: "col", class: kind, "aria-sort": filter.order === order && (filter.reverse ? "descending" : "ascending") },
    element("button", { type: "button", "data-order": order }, title),
  );
  const sites = sitesInUse(snapshot.members.sites);
  if (filter.order === "site" && filter.reverse) sites.reverse();
  // The first group has the members without a site, or all members if there is only one site.
  const groups = [undefined, ...sites].flatMap((site) => {
    const group = shown.filter((row) => sites.find(({ name }) => name === row.site) === site);
    const heading = site !== undefined && element("tr", { class: "site-heading" },
      element("th", { scope: "rowgroup", colspan: "9" }, `Site ${site.name} `, badge(siteState(site))));
    return group.length === 0 ? [] : [element("tbody", { key: site?.name ?? false }, heading, ...group.flatMap((row) => memberRow(row, snapshot.label)))];
  });
  return [element(
    "table",
    { class: "full" },
    element("thead", {}, element("tr", {}, head("name", "Member"), head("site", "Site"), head("state", "State"),
      element("th", { scope: "col", class: "unsorted" }, "Version"),
      head("share", "Share", "number"), head("flows", "Active", "number"), head("losses", "No backup", "number"),
      element("th", { scope: "col", class: "number" }, "Flow table"),
      element("th", { scope: "col" }, element("span", { class: "visually-hidden" }, "Actions")))),
    ...groups,
  )];
}

/**
 * @param {Row} row
 * @param {model.Label} label
 */
function memberRow(row, label) {
  const share = row.share === null ? element("td", { class: "number", "data-name": "Share" }, "-")
    : element("td", { class: "number share", "data-name": "Share", "--share": row.share.toFixed(4) }, `${(row.share * 100).toFixed(1)} %`);
  const protocol = row.answers.some((address) => address.includes(":")) ? "ARP/NDP" : "ARP";
  const { member } = row;
  const shown = element(
    "tr",
    { key: String(row.id), class: model.hasProblem(row.state.tone) ? row.state.tone : false },
    element("th", { scope: "row", title: `ID ${row.id}` }, `${row.name} `, row.isLocal && element("span", { class: "local" }, "this member"),
      element("span", { class: "address" }, row.address)),
    element("td", { class: row.site !== "" && "site", "data-name": "Site" }, row.site || "-"),
    element("td", { class: "state-cell" }, badge(row.state)),
    element("td", { class: "version", "data-name": "Version" }, row.version || "-",
      row.uptime_ms !== null && element("span", { class: "address" }, `up ${roughDuration(row.uptime_ms)}`)),
    share,
    cell("Active", row.flows),
    cell("No backup", row.losses),
    occupancyCell("Flow table", row.flowTable),
    (member === null ? element("td", { class: "controls" })
      : controls(`member ${row.name}`, { "data-member": String(row.id) }, [...verbs(member), ...(row.isLocal ? [/** @type {const} */ ("leave")] : [])])),
  );
  const answers = row.answers.length > 0 ? `answers ${protocol} for ${abbreviate(row.answers)}` : "";
  const remarks = [answers, ...row.peerings];
  const overrides = [row.siteDrain && `site ${row.site}: ${row.siteDrain}`, model.overridden(member?.overridden ?? null, label)];
  return [shown, ...notes(String(row.id), 9, remarks.filter(Boolean).join("; "), overrides.filter(Boolean).join("; "))];
}
