// Renders everything except the member table and the services.

import * as model from "./model.js";
import { abbreviate } from "./table.js";
import { element } from "./dom.js";
import { timeOfDay, counted, number } from "./units.js";

/**
 * @typedef {import('./dom.js').Tree} Tree
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./model.js').Tone} Tone
 */

/**
 * Renders the summary tiles.
 * @param {Snapshot} snapshot
 * @returns {Tree[]}
 */
export function summary({ members, services, status: { health, takeovers = [] } }) {
  const suspects = members.members.filter((member) => member.liveness !== "alive");
  const lost = model.lost(members);
  const trouble = [
    suspects.length > 0 && `suspected: ${abbreviate(suspects.map((member) => String(member.id)))}`,
    lost.length > 0 && `lost: ${abbreviate(lost.map((gone) => String(gone.id)))}`,
  ].filter(Boolean);
  const alive = members.members.length - suspects.length;
  const dead = services.services.filter((service) => model.serviceState(service).tone === "bad");
  const { total, losses, areOnlyNew } = model.unprotected(members);
  const breaks = losses.map((member) => `${number(member.unprotected_flows)} on member ${member.id}`);
  const ready = health.ready ? (health.safe_to_lose ? "ready, safe to lose" : "ready, not safe to lose now") : "not ready";
  return [
    tile("Members", `${alive} of ${alive + suspects.length + lost.length} alive`, trouble.join("; ") || "all responding",
      lost.length > 0 ? "bad" : suspects.length > 0 ? "warn" : "good"),
    tile("Services", dead.length > 0 ? `${dead.length} of ${services.services.length} without a healthy backend`
      : counted(services.services.length, "service"),
      dead.length > 0 ? abbreviate(dead.map((service) => service.name)) : services.services.length > 0 ? "each has a healthy backend" : "none configured", dead.length > 0 ? "bad" : "good"),
    tile("Connections without a backup", number(total),
      total === 0 ? "No single member failure breaks a connection." : areOnlyNew ? "New connections, being replicated." : `At risk if their member fails: ${abbreviate(breaks)}.`, areOnlyNew ? "good" : "warn"),
    tile(`This member (${members.local})`, ready, health.reasons[0] ?? "no problems",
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
 * Renders the member's warnings, the reasons why it is not ready, and problems with the catalog or its last reload.
 * @param {Snapshot} snapshot
 * @returns {Tree[]}
 */
export function warnings({ members, status: { health, coverage, last_reload, catalog } }) {
  const sentences = new Set([...(health.ready ? [] : health.reasons), ...members.warnings, ...health.notes]);
  for (const sentence of catalog ? [...catalog.lagging.map(({ reason }) => reason), ...catalog.conflicts] : []) sentences.add(sentence);
  // Counts are briefly approximate during every membership change, which needs no warning.
  if (coverage !== null && coverage.missing.length > 0) coverage.warnings.forEach((warning) => sentences.add(warning));
  if (last_reload !== null) {
    const reload = `the reload at ${timeOfDay(new Date(last_reload.at_ms), new Date())}`;
    if (!last_reload.applied) sentences.add(`${reload} was refused: ${abbreviate(last_reload.errors)}`);
    if (last_reload.needs_restart.length > 0) sentences.add(`${reload} changed settings that need a restart: ${last_reload.needs_restart.join(", ")}`);
  }
  if (sentences.size === 0) return [];
  return [element("ul", {}, ...[...sentences].map((sentence) => element("li", {}, sentence)))];
}

/**
 * Renders the notice on a read-only listener, which explains how to reach the actions.
 * @param {Snapshot} snapshot
 * @returns {Tree[]}
 */
export function readOnlyNotice({ actions, members }) {
  if (actions.taken) return [];
  if (actions.token !== undefined) return [`The token ${actions.token} is read-only. To make changes, reload the page and enter a read-write token.`];
  if (actions.socket === null) return ["Read-only. This member has no admin socket for actions; see its log for the cause."];
  const host = members.members.find((member) => member.id === members.local)?.address ?? "HOST";
  const tunnel = element("code", {}, `ssh -L ${TUNNEL}:${actions.socket} root@${host}`);
  return ["Read-only. To make changes, run ", tunnel, `, then open localhost:${TUNNEL}.`];
}

/** The local port to suggest for the SSH tunnel. The default admin port may be in use for this page. */
const TUNNEL = 7981;

/**
 * Renders the pending membership change and the transfers in progress.
 * @param {Snapshot} snapshot
 * @returns {Tree[]}
 */
export function inProgress(snapshot) {
  const { members } = snapshot;
  const items = [];
  if (members.pending_view !== null) {
    const waiting = members.members.filter((member) => member.state === "active" && !member.ready);
    const names = waiting.map((member) => String(member.id));
    items.push(`A membership change is pending${names.length > 0 ? `; waiting for members: ${abbreviate(names)}` : ""}.`);
  }
  for (const [member, records] of model.transfers(snapshot)) {
    items.push(`Transferring ${counted(records, "flow record")} to member ${member}.`);
  }
  if (items.length === 0) items.push("No pending membership change or outgoing transfer.");
  return [element("ul", {}, ...items.map((item) => element("li", {}, item)))];
}

/**
 * Renders the change log, newest first.
 * @param {Snapshot} snapshot
 * @returns {Tree[]}
 */
export function changeList({ changes }) {
  if (changes.length === 0) return [element("p", { class: "none" }, "None since the daemon started.")];
  return [element("ol", {}, ...[...changes].reverse().map((change) => element(
    "li",
    { key: String(change.number), class: change.level },
    element("time", { datetime: new Date(change.at_ms).toISOString() }, timeOfDay(new Date(change.at_ms), new Date())),
    change.level !== "info" && element("span", { class: "visually-hidden" }, `${change.level}: `),
    element("span", {}, change.text),
  )))];
}

/**
 * A description of each value of the `verdict` label in `/metrics`.
 * @type {Record<string, string>}
 */
const VERDICTS = {
  passed: "matches no service, passed to the kernel",
  dropped: "dropped",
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
 * @param {Snapshot | null} before
 * @param {Snapshot} now
 * @returns {Tree[]}
 */
export function rateTable(before, now) {
  const packets = model.rates(before, now, "phalanx_packets_total").map((rate) => ({ ...rate, description: VERDICTS[rate.label] ?? "" }));
  const drops = model.rates(before, now, "phalanx_drops_total").map((rate) => ({ ...rate, description: "dropped" }));
  const seen = [...packets, ...drops].filter((rate) => rate.total > 0);
  if (seen.length === 0) return [element("p", { class: "none" }, "No packets received yet.")];
  return [element(
    "table",
    { "aria-label": "Packets per second by verdict, and drops by reason" },
    element("tbody", {}, ...seen.map(({ label, rate, description }) => element(
      "tr",
      {},
      element("th", { scope: "row" }, element("code", {}, label), " ", element("span", { class: "hint" }, description)),
      element("td", { class: "number" }, rate === null ? "..." : rate > 0 && rate < 10 ? rate.toFixed(1) : number(Math.round(rate))),
    ))),
  )];
}

/**
 * Renders the service options of the explain form. If a service has several ports, its value ends with the colon.
 * @param {Snapshot} snapshot
 * @returns {Tree[]}
 */
export function serviceChoice({ services }) {
  return services.services.map((service) => {
    return element("option", { value: `${service.protocol} ${model.socket(service.address, service.last_port === undefined ? service.port : "")}` },
      `${service.name} (${model.endpoint(service)})`);
  });
}

/**
 * @param {model.Explain} answer
 * @returns {{ facts: Tree[], holders: Tree[] }}
 */
export function explanation(answer) {
  const { facts, ranking, holders, silent } = model.explanation(answer);
  return {
    facts: [element("dl", {}, ...facts.map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value))))],
    holders: [
      holders.length > 0 ? plainTable("Holders", holders) : element("p", {}, "No member holds the flow."),
      silent !== "" && element("p", {}, `No response from members: ${silent}`),
      plainTable("Ranking", ranking),
    ].flatMap((tree) => tree || []),
  };
}

/**
 * @param {string} title
 * @param {string[][]} lines the header row, followed by the data rows
 */
function plainTable(title, [head = [], ...lines]) {
  return element(
    "div",
    { class: "wide" },
    element(
      "table",
      {},
      element("caption", {}, title),
      element("thead", {}, element("tr", {}, ...head.map((name) => element("th", { scope: "col" }, name)))),
      element("tbody", {}, ...lines.map((line) => element("tr", {}, ...line.map((value) => element("td", {}, value))))),
    ),
  );
}
