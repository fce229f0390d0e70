// Renders the overview's tiles, notices and packet rates.

import * as model from "./model.js";
import { linkSummary, sitesInUse } from "./sites.js";
import { badge, memberList } from "./table.js";
import { element } from "./dom.js";
import { abbreviate, timeOfDay, counted, number, short } from "./units.js";

/**
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./model.js').Tone} Tone
 */

/**
 * Renders the summary tiles.
 * @param {Snapshot} snapshot
 */
export function summary({ members, label, status: { health, takeovers = [] } }) {
  const suspects = members.members.filter((member) => member.liveness !== "alive");
  const lost = model.lost(members);
  const trouble = [
    suspects.length > 0 && `suspected: ${abbreviate(suspects.map((member) => label(member.id)))}`,
    lost.length > 0 && `lost: ${abbreviate(lost.map((gone) => label(gone.id)))}`,
  ].filter(Boolean);
  const alive = members.members.length - suspects.length;
  const { total, losses, areOnlyNew, hasBackups } = model.unprotected(members);
  const breaks = losses.map((member) => `${number(member.unprotected_flows)} on member ${label(member.id)}`);
  const ready = health.ready ? (health.safe_to_lose ? "ready, safe to lose" : "ready, not safe to lose now") : "not ready";
  const sites = sitesInUse(members.sites);
  const links = linkSummary(sites);
  return [
    ...(sites.length > 0 ? [tile("Sites", `${sites.filter((site) => site.reachable).length} of ${sites.length} reachable`, links.text, links.tone)] : []),
    tile("Members", `${alive} of ${alive + suspects.length + lost.length} alive`, trouble.join("; ") || "all responding",
      lost.length > 0 ? "bad" : suspects.length > 0 ? "warn" : "good"),
    !hasBackups ? tile("Connections without a backup", "all", "No member is a backup for another.", "warn") : tile("Connections without a backup", number(total),
      total === 0 ? "No single member failure breaks a connection." : areOnlyNew ? "New connections, being replicated." : `At risk if their member fails: ${abbreviate(breaks)}.`, areOnlyNew ? "good" : "warn"),
    tile(`This member (${label(members.local)})`, ready, health.reasons[0] ?? "Its failure would break no connection.",
      !health.ready ? "bad" : health.safe_to_lose ? "good" : "warn"),
    ...[...new Set(takeovers.map(({ previous }) => previous))].map((previous) => takeoverTile(previous, takeovers.filter((one) => one.previous === previous))),
  ];
}

/**
 * Renders whether a previous load balancer can be retired.
 * @param {string} previous
 * @param {model.Takeover[]} takeovers those of its services
 */
function takeoverTile(previous, takeovers) {
  const open = takeovers.filter(({ state }) => state !== "safe");
  const connections = open.reduce((sum, one) => sum + one.connections, 0);
  const [first] = open;
  const detail = first === undefined ? "No service has used it for its idle timeout."
    : connections > 0 ? `${counted(connections, "connection still goes", "connections still go")} to it.` : `${first.service}: ${first.summary}`;
  return tile(`Takeover from ${previous}`, first === undefined ? "safe to retire" : "keep it running", detail, first === undefined ? "good" : "idle");
}

/**
 * @param {string} title
 * @param {string} value
 * @param {string} detail
 * @param {Tone} tone
 */
function tile(title, value, detail, tone) {
  return element("div", { class: `tile ${tone}` }, element("h2", {}, title), element("p", { class: "value" }, value), element("p", {}, detail));
}

/**
 * Renders what the operator should know although it is no problem: incomplete figures, and a pending restart.
 * @param {Snapshot} snapshot
 */
export function remarks(snapshot) {
  const { coverage, last_reload } = snapshot.status;
  const sentences = [];
  // Counts are briefly approximate during every membership change, which needs no remark.
  if (coverage !== null && coverage.missing.length > 0) sentences.push(`The figures lack the traffic of ${memberList(snapshot, coverage.missing)}.`);
  if (last_reload !== null && last_reload.needs_restart.length > 0) {
    const time = timeOfDay(new Date(last_reload.at_ms), new Date());
    sentences.push(`This member's reload at ${time} changed settings that need a restart: ${last_reload.needs_restart.join(", ")}.`);
  }
  return sentences.map((sentence) => element("p", { class: "notice" }, sentence));
}

/**
 * Renders the pending membership change and the transfers in progress.
 * @param {Snapshot} snapshot
 * @param {model.Metrics | null} metrics
 */
export function inProgress(snapshot, metrics) {
  const { members } = snapshot;
  const items = [];
  if (members.pending_view !== null) {
    const waiting = members.members.filter((member) => member.state === "active" && !member.ready && !model.isSeparate(member, members));
    const names = waiting.map((member) => snapshot.label(member.id));
    items.push(`A membership change is pending${names.length > 0 ? `; waiting for members: ${abbreviate(names)}` : ""}.`);
  }
  for (const [member, records] of metrics ? model.transfers(metrics) : []) {
    items.push(`Transferring ${counted(records, "flow record")} to member ${snapshot.label(Number(member))}.`);
  }
  return items.map((item) => element("p", {}, item));
}

/**
 * A description of each value of the `verdict` label in `/metrics`.
 * @type {Record<string, string>}
 */
const VERDICTS = {
  passed: "matches no service, passed to the kernel",
  echo: "ping or probe, answered by this member",
  new: "new connection",
  hit: "known connection",
  cache_hit: "another member's connection, from the cache",
  recovered: "unknown connection, sent to its hashed backend",
  handed_off: "handed off to the owner",
  asked: "handed off to a member that may have the record",
  fragment_handed_off: "fragment, handed off",
  held: "fragment, held until the first one arrives",
  icmp_steered: "ICMP error, to its connection's backend",
  reset: "reset: the backend has failed",
  nat_reply: "NAT backend's reply, translated",
};

/**
 * Renders the rate of dropped packets, or nothing if it is zero.
 * @param {model.Metrics | null} before
 * @param {model.Metrics} now
 */
export function dropBadge(before, now) {
  const dropped = model.rates(before, now, "phalanx_drops_total").reduce((sum, { rate }) => sum + (rate ?? 0), 0);
  return dropped > 0 ? [badge({ tone: "warn", text: `${short(dropped).join("")} dropped` })] : [];
}

/**
 * Renders the drops, and then the other packets.
 * @param {model.Metrics | null} before
 * @param {model.Metrics} now
 */
export function rateTable(before, now) {
  const packets = model.rates(before, now, "phalanx_packets_total").filter(({ label }) => label !== "dropped")
    .map((rate) => ({ ...rate, description: VERDICTS[rate.label] ?? "" }));
  const drops = model.rates(before, now, "phalanx_drops_total").map((rate) => ({ ...rate, description: "dropped" }));
  const seen = [...drops, ...packets].filter((rate) => rate.total > 0);
  if (seen.length === 0) return [element("p", { class: "none" }, "No packets received yet.")];
  return [element(
    "table",
    { "aria-label": "Packets per second by verdict, and drops by reason" },
    element("tbody", {}, ...seen.map(({ label, rate, description }) => element(
      "tr",
      {},
      element("th", { scope: "row" }, element("code", {}, label), " ", element("span", { class: "hint" }, description)),
      element("td", { class: "number" }, rate === null ? "..." : short(rate).join("")),
    ))),
  )];
}
