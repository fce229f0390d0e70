// Tests the page's logic without a browser: node --test crates/admin-server/page/test/page.test.js

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { blockList } from "../blocks.js";
import { clientControls, connectionList, topClients } from "../clients.js";
import { readOnlyNotice } from "../dialog.js";
import { drainList } from "../drains.js";
import { eventList } from "../events.js";
import { serviceChoice } from "../explain.js";
import { revisionList } from "../history.js";
import { memberTable } from "../members.js";
import * as model from "../model.js";
import * as actions from "../actions.js";
import { clusterProblems, serviceProblems } from "../problems.js";
import { clientLink, clientOf, serviceLink, serviceOf } from "../route.js";
import { backendList, serviceFacts } from "../service.js";
import { serviceList } from "../services.js";
import { trafficTiles } from "../traffic.js";
import { element, textOf } from "../dom.js";
import { short } from "../units.js";
import * as view from "../view.js";

/**
 * @typedef {import('../dom.js').Tree} Tree
 * @typedef {import('../model.js').Snapshot} Snapshot
 */

/**
 * @param {number} id
 * @param {Partial<model.MemberStatus>} [other]
 * @returns {model.MemberStatus}
 */
function member(id, other = {}) {
  return {
    id, name: "", address: `10.0.1.${id}`, site: "", weight: 100, state: "active", liveness: "alive", boot: 1, generation: 1, cache: true,
    version: "0.9.0", admin_address: null, view_digest: "aa", waits: null, ready: false, flows: 10, unprotected_flows: 0,
    rows_owned: 100, rows_backed_up: 100, overridden: null, ...other,
  };
}

const IDLE = { connections_per_second: 0, packets_per_second: 0, bytes_per_second: 0 };

/**
 * @param {number} active
 * @returns {model.Usage}
 */
const usage = (active, closing = 0, rates = IDLE) => ({ active, half_open: 0, closing, finishing: 0, dormant: 0, rates });

/**
 * @param {string} address
 * @param {Partial<model.BackendStatus>} [other]
 * @returns {model.BackendStatus}
 */
function backend(address, other = {}) {
  return { address, weight: 100, drain: false, removed: false, spare: false, health: "healthy", awaits_check: false, ejected: false, reason: null, flows: 9, usage: usage(5), overridden: null, traffic: null, ...other };
}

/**
 * @param {string} name
 * @param {model.BackendStatus[]} backends
 * @param {Partial<model.ServiceStatus>} [other]
 * @returns {model.ServiceStatus}
 */
function service(name, backends, other = {}) {
  return { name, source: "file", address: "192.0.2.1", port: 80, protocol: "tcp", method: "l2", fail_open: false, refuses: false, uses_spares: false, backends, traffic: null, ...other };
}

/**
 * Returns a snapshot of a healthy cluster, with the given fields replaced.
 * @param {{ members?: Partial<model.Members>, services?: model.ServiceStatus[], status?: Partial<model.Overview>, actions?: Partial<model.Actions>, problems?: model.Problem[], missing?: number[], isStale?: boolean }} other
 * @returns {Snapshot}
 */
function snapshot({ members, services, status, actions, problems = [], missing = [], isStale = false } = {}) {
  const listed = members?.members ?? [member(1), member(2), member(3)];
  return model.snapshot({
    members: {
      cluster: "lab", local: 1, view_digest: "aa", pending_view: null, warnings: [], members: listed, lost: [], sites: [], ...members,
    },
    status: {
      cluster: "lab", local: 1, version: "0.9.0", forwarder: "xdp", uptime_ms: 1000, health: { ready: true, safe_to_lose: true, replicated: true, reasons: [], awaits_acknowledgements: false, notes: [] },
      warnings: [], members: listed.map((member) => ({ ...member, uptime_ms: 3 * 86_400_000, usage: usage(member.flows) })), lost: [], vips: [],
      services: 1, backends: 2, unhealthy: [], overrides: [], last_reload: null, usage: null, coverage: null, history: [], blocks: [],
      problems: { problems, missing }, ...status,
    },
    actions: { taken: false, socket: "/run/phalanx/admin.sock", ...actions },
  }, services ?? [service("web", [backend("10.0.2.1"), backend("10.0.2.2")])], isStale);
}

/**
 * @param {string} code
 * @param {model.Problem["subject"]} subject
 * @param {model.Problem["severity"]} [severity]
 * @returns {model.Problem}
 */
function problem(code, subject, severity = "warning") {
  return { code, severity, subject, seen_by: [1, 2], since_ms: Date.now() - 600_000, detail: "the cause", remedy: "Run `phalanx doctor`" };
}

/**
 * Renders the settings and the backends of every service, as their pages do.
 * @param {Snapshot} snapshot
 */
const pages = (snapshot) => snapshot.services.map((one) => element("div", {}, ...serviceFacts(snapshot, one), ...backendList(snapshot, one)));

/** @type {import('../members.js').Filter} */
const ALL = { words: "", problemsOnly: false, order: "name", reverse: false, serviceOrder: "State", serviceReverse: false, page: 0 };

/** @param {Tree[]} trees */
const text = (trees) => textOf(element("div", {}, ...trees));

/**
 * Returns all elements with this tag or class, in document order.
 * @param {Tree[]} trees
 * @param {string} wanted
 * @returns {import('../dom.js').Branch[]}
 */
function all(trees, wanted) {
  return trees.flatMap((tree) => {
    if (typeof tree === "string") return [];
    const is = tree.tag === wanted || (tree.attributes["class"] ?? "").split(" ").includes(wanted);
    return [...(is ? [tree] : []), ...all(tree.children, wanted)];
  });
}

test("the summary shows lost and suspected members, and no problems for a healthy cluster", () => {
  const healthy = snapshot();
  assert.equal(all(view.summary(healthy), "bad").length + all(view.summary(healthy), "warn").length, 0);
  assert.match(text(view.summary(healthy)), /3 of 3 alive/);
  const members = { members: [member(1), member(3, { liveness: "suspect" })], lost: [{ id: 2, name: "", address: "10.0.1.2", site: "", lost_ms: 90_000 }] };
  const degraded = snapshot({ members });
  assert.match(text(view.summary(degraded)), /1 of 3 alive suspected: 3; lost: 2/);
  const table = memberTable(degraded, ALL);
  assert.match(text(all(table, "tr").slice(2, 3)), /^2 10\.0\.1\.2 - lost 90 s ago/);
  assert.deepEqual(all(table, "tr").map((row) => row.attributes["class"]), [undefined, undefined, "bad", "warn"]);
});

test("a member that has rejoined is not listed as lost", () => {
  const members = { lost: [{ id: 2, name: "", address: null, site: "", lost_ms: 1 }] };
  assert.equal(all(memberTable(snapshot({ members }), ALL), "tr").length, 4);
});

test("connections without a backup are counted per member", () => {
  const members = { members: [member(1, { unprotected_flows: 1200 }), member(2), member(3, { unprotected_flows: 34 })] };
  assert.match(text(view.summary(snapshot({ members }))), /without a backup 1,234 At risk if their member fails: 1,200 on member 1, 34 on member 3\./);
  assert.match(text(view.summary(snapshot())), /without a backup 0 No single member failure breaks a connection\./);
  const busy = { members: [member(1, { flows: 9_900, unprotected_flows: 99 }), member(2, { flows: 0 })] };
  assert.match(text(view.summary(snapshot({ members: busy }))), /without a backup 99 New connections, being replicated\./);
  assert.match(text(view.summary(snapshot({ members: { members: [member(1, { rows_backed_up: 0 })] } }))), /without a backup all /);
});

test("no problems are claimed only if every member has just reported none", () => {
  const { problems: _, ...old } = snapshot().status;
  const unsure = [snapshot({ missing: [3] }), snapshot({ isStale: true }), model.snapshot({ ...snapshot(), status: old }, snapshot().services, false)];
  /** @param {Snapshot} now */
  const headings = (now) => [clusterProblems(now), serviceProblems(now, service("web", []))].map(text);
  assert.deepEqual(headings(snapshot()), ["No problems", "No problems"]);
  for (const heading of unsure.flatMap(headings)) assert.match(heading, /^Problems unknown/);
  for (const now of unsure) assert(!/no problems/i.test(text([...view.summary(now), ...serviceList(now, ALL), ...pages(now)])));
  for (const heading of headings(snapshot({ missing: [3], problems: [problem("member_down", {})] }))) assert.match(heading, /problems of member 3 are unknown/);
});

test("a problem shows its severity, code, cause, service, age, members and remedy", () => {
  const members = { members: [member(1, { name: "lb-a" }), member(2, { name: "lb-b" })] };
  const shown = clusterProblems(snapshot({ members, problems: [problem("service_fails_open", { service: "a/b" }, "critical")] }));
  assert.match(text(shown), /^1 problem, 1 critical critical service_fails_open the cause a\/b , since .* \(10 min\), seen by members lb-a, lb-b Remedy: Run phalanx doctor \.$/);
  assert.deepEqual(all(shown, "a").map(({ attributes }) => serviceOf(attributes["href"] ?? "")), ["a/b"]);
});

test("many problems with one code do not hide another", () => {
  const many = Array.from({ length: 300 }, (_, at) => problem("backend_unhealthy", { service: `s${at}` }));
  const [first, second] = all(clusterProblems(snapshot({ problems: [...many, problem("member_down", {})] })), "problem");
  assert(first && second);
  assert.deepEqual([all([first], "li").length, all(all([first], "details"), "li").length], [100, 97]);
  assert.match(textOf(first), /300 or more problems .* 297 more .* lists the rest/);
  assert.match(textOf(second), /member_down/);
});

test("a service's page has the problems of the service and of its VIP, and counts the others", () => {
  const problems = [problem("vip_conflict", { vip: "192.0.2.1" }, "critical"), problem("backend_unhealthy", { service: "web" }),
    problem("service_on_spares", { service: "dns", vip: "192.0.2.1" }), problem("member_down", { member: 2 })];
  const now = snapshot({ problems });
  assert.match(text(serviceProblems(now, service("web", []))), /^2 problems, 1 critical critical vip_conflict .* backend_unhealthy .* 2 problems elsewhere in the cluster$/);
  assert.equal(text(serviceProblems(now, service("mail", [], { address: "192.0.2.2" }))), "4 problems elsewhere in the cluster, 1 critical");
});

test("a member is shown by its name, unless it has none or shares it", () => {
  const members = { members: [member(1, { name: "a" }), member(2, { name: "twin" }), member(3, { name: "twin" }), member(4)], lost: [{ id: 5, name: "e", address: null, site: "", lost_ms: 1 }] };
  const now = snapshot({ members });
  assert.deepEqual([1, 2, 3, 4, 5, 6].map(now.label), ["a", "2", "3", "4", "e", "6"]);
  assert.match(text(memberTable(now, ALL)), / a this member .* e - lost/);
  assert.equal(actions.confirmation(now, { verb: "drain", member: 1 })?.title, "Drain member a?");
});

test("1,000 services are listed a page at a time, with the troubled ones first", () => {
  const services = Array.from({ length: 1000 }, (_, at) => service(`s${at}`, [backend("10.0.2.1"), backend("10.0.2.2", { name: `host-${at}.` })], { fail_open: at === 900 }));
  const problems = [problem("service_handshakes_fail", { service: "s950" }, "critical"), problem("backends_differ", { service: "s500" })];
  /** @param {Partial<import('../members.js').Filter>} filter */
  const list = (filter) => serviceList(snapshot({ services, problems }), { ...ALL, ...filter });
  /** @param {Partial<import('../members.js').Filter>} filter */
  const names = (filter) => all(list(filter), "a").map(textOf);
  // No problem names s900, as happens when a member has more than it reports.
  assert.deepEqual([names({}).length, ...names({}).slice(0, 6)], [20, "s900", "s950", "s500", "s0", "s1", "s2"]);
  assert.match(text(list({ page: 1 })), /s17 .* 21 to 40 of 1,000/);
  assert.match(text(list({ page: 99 })), /981 to 1,000 of 1,000/);
  assert.deepEqual(all(all(list({}), "p"), "button").map(({ attributes }) => attributes["data-page"]), [undefined, "1"]);
  assert.deepEqual(names({ problemsOnly: true, page: 3 }), ["s900", "s950", "s500"]);
  assert.deepEqual([names({ words: "host-77." }), names({ words: "handshakes" }), names({ words: "nowhere" })], [["s77"], ["s950"], []]);
});

test("a large catalog shows only troubled backends, and can be sorted by traffic", () => {
  const services = Array.from({ length: 200 }, (_, at) => service(`s${at}`,
    [backend("10.0.2.1"), backend("10.0.2.2", { drain: true }), backend("10.0.2.3", { health: at === 7 ? "unhealthy" : "healthy" })],
    at === 0 ? {} : { usage: usage(at, 0, { ...IDLE, bytes_per_second: at === 50 ? 9 : 0 }) }));
  /** @param {string} serviceOrder */
  const list = (serviceOrder, shown = services) => serviceList(snapshot({ services: shown }), { ...ALL, serviceOrder });
  assert.deepEqual(all(list("State"), "li").map(textOf), ["10.0.2.3 down"]);
  const firstTwo = ["State", "Service", "Active", "Bytes/s in"].map((order) => all(list(order), "a").slice(0, 2).map(textOf).join());
  assert.deepEqual(firstTwo, ["s7,s0", "s0,s1", "s199,s198", "s50,s1"]);
  const reversed = serviceList(snapshot({ services }), { ...ALL, serviceOrder: "Active", serviceReverse: true });
  assert.deepEqual(all(reversed, "a").slice(0, 2).map(textOf), ["s0", "s1"]);
  assert.deepEqual(all(reversed, "th").flatMap(({ attributes }) => attributes["aria-sort"] ?? []), ["ascending"]);
  const few = list("Active", services.slice(0, 3));
  assert.deepEqual([all(few, "li").length, all(few, "button").length, ...all(few, "a").map(textOf)], [9, 0, "s0", "s1", "s2"]);
});

test("any name of a service survives its link", () => {
  for (const name of ["web", "default/web:80", "50% #1 \"ü\""]) assert.equal(serviceOf(serviceLink(name)), name);
  assert.deepEqual(["", "#services", "#/services/", "#/services/%"].map(serviceOf), [null, null, null, "%"]);
});

test("a role that no server has is a problem only if the service needs one", () => {
  const other = backend("10.0.2.1", { health: "unhealthy", failure_expected: true });
  const services = [
    service("sync", [other], { refuses: true, may_be_empty: true }),
    service("replicas", [other], { refuses: true }),
    service("primary", [other, backend("10.0.2.2")]),
  ];
  assert.deepEqual(services.map(model.usableBackends).map(({ tone, text }) => `${tone} ${text}`),
    ["idle no server has the role", "bad 0 of 1 usable", "good 1 of 2 usable"]);
  assert.deepEqual(model.backendState(other), { tone: "idle", text: "lacks the role" });
});

test("a service's usable backends are counted, and each backend shows why it is out of service", () => {
  const down = { health: /** @type {const} */ ("unhealthy"), reason: "status 503 instead of 200", down_since_ms: Date.now() };
  const [good, drained] = [backend("10.0.2.3"), backend("10.0.2.4", { drain: true })];
  const services = [
    service("dead", [backend("10.0.2.1", down), backend("10.0.2.2", { ...down, reason: null })], { fail_open: true }),
    service("half", [backend("10.0.2.1", { ejected: true, drain: true }), good]),
    service("spares", [drained, backend("10.0.2.9", { spare: true })], { uses_spares: true }),
    service("drained", [drained]),
    service("fine", [drained, good]),
  ];
  assert.deepEqual(services.map(model.usableBackends).map(({ tone, text }) => `${tone} ${text}`),
    ["bad 0 of 2 usable", "warn 1 of 2 usable", "warn 1 of 2 usable, 1 drained", "bad 0 of 1 usable, 1 drained", "idle 1 of 2 usable, 1 drained"]);
  assert.match(text(pages(snapshot({ services }))), /down since [0-9:]+ .* status 503 instead of 200 .* no check has passed yet .* ejected: handshakes fail .* spare, healthy/);
});

test("an imbalance is shown by weight, among the backends that take connections", () => {
  /** @param {[number, Partial<model.BackendStatus>?][]} backends */
  const of = (...backends) => model.imbalance(service("web", backends.map(([active, other], at) => backend(`10.0.2.${at}`, { usage: usage(active), ...other }))))?.text;
  assert.equal(of([30], [30], [0]), "the fullest has 50 % more than its share");
  assert.equal(of([30], [30], [0, { drain: true }]), undefined);
  assert.equal(of([30], [90, { weight: 300 }]), undefined);
  assert.equal(of([2], [0]), undefined);
  assert.equal(of([105], [95]), undefined);
});

test("backends with problems stay visible when the others are collapsed", () => {
  const backends = Array.from({ length: 100 }, (_, at) => backend(`10.0.2.${at}`, at === 70 ? { health: "unhealthy" } : {}));
  const page = pages(snapshot({ services: [service("web", backends)], problems: [problem("backend_handshakes_fail", { service: "web", backend: "10.0.2.80" })] }));
  assert.deepEqual(all(page, "tr").slice(1, 5).map(({ attributes }) => attributes["key"]), ["10.0.2.70", "10.0.2.70 notes", "10.0.2.80", "10.0.2.80 notes"]);
  assert.match(text(page), /10\.0\.2\.80 healthy, with a problem [^.]* backend_handshakes_fail 10\.0\.2\.0 healthy - /);
  assert.match(text(all(page, "details")), /^75 more Backend/);
});

test("a backend's failure is listed once, and so is its end", () => {
  /** @type {import('../api').Event} */
  const failed = { at_ms: Date.now(), kind: "backend", level: "warning", seen_by: [], subject: { service: "web" }, text: "failed" };
  /** @type {import('../api').Event} */
  const problem = { ...failed, kind: "problem", code: "backend_unhealthy", text: "problem" };
  /** @type {import('../api').Event[]} */
  const events = [failed, problem, { ...failed, level: "info", text: "healthy" }, { ...problem, level: "info" },
    { ...failed, level: "info", summary: { began_ms: 0 }, text: "ended" }, { ...problem, subject: { service: "api" }, text: "other" }];
  const shown = text(eventList(snapshot(), { events, missing: [] }, false));
  assert.deepEqual(shown.match(/failed|problem|healthy|ended|other/g), ["other", "ended", "failed"]);
});

test("events are listed newest first, with a failover's outcome and the members that are missing", () => {
  /** @type {import('../api').Event} */
  const event = { at_ms: Date.now(), kind: "backend", level: "info", seen_by: [1], subject: { service: "web" }, text: "first" };
  const summary = { began_ms: 0, continued: 1200, hashed: 9, may_have_broken: 2, missing: [3] };
  const list = eventList(snapshot(), { events: [event, { ...event, kind: "failover", subject: {}, summary, text: "second" }], missing: [3] }, true);
  assert.match(text(list), /^The events of member 3 are missing\. .* Failover: 1,200 connections continued, 2 may have broken \(incomplete\) second .* web , member 1 first$/);
});

const COVERAGE = { age_ms: 0, complete: true, missing: [], warnings: [] };

test("connections name their backends and members, and say if some are missing", () => {
  const web = service("web", [backend("10.0.2.1", { name: "web-1" })]);
  const connection = {
    protocol: "tcp", client: { address: "2001:db8::7", port: 9 }, service: web, backend: { address: "10.0.2.1" }, state: /** @type {const} */ ("half-open"), idle_ms: 2000, owner: 1, backup: null,
  };
  const now = snapshot({ services: [web], members: { members: [member(1, { name: "lb-a" })] } });
  assert.match(text(connectionList(now, "service", { connections: [connection], matched: 1500, coverage: COVERAGE })), /^Client .* \[2001:db8::7\]:9 web-1 half-open lb-a none 2 s - The first 1 of 1,500 connections\.$/);
  const ofClient = connectionList(now, "client", { connections: [{ ...connection, age_ms: 600_000 }], matched: 1, coverage: COVERAGE });
  assert.match(text(ofClient), /:9 web web-1 half-open lb-a none 2 s 10 min Explain 1 connection\.$/);
  assert.equal(all(ofClient, "button")[0]?.attributes["data-explain"], "tcp [2001:db8::7]:9 192.0.2.1:80");
  assert.match(text(connectionList(now, "service", { connections: [], matched: 0, coverage: { ...COVERAGE, complete: false, missing: [2] } })), /may be missing: member 2 could not be asked/);
});

test("a top client can be blocked in its service or in all, and a block is cleared where it was set", () => {
  const blocks = [null, "dns"].map((service, at) => ({ prefix: `198.51.100.${at}/32`, service, overridden: { ...OVERRIDE, says: "block", file: null, resets_in_ms: null } }));
  const top = { clients: blocks.map(({ prefix }) => ({ prefix, established: 1, half_open: 0, closed: 0 })), connections: 2, approximate: false, coverage: COVERAGE };
  /** @param {Tree[]} trees */
  const buttons = (trees) => all(trees, "button").map(({ attributes }) => `${attributes["data-verb"]} ${attributes["data-service"]}`);
  const now = snapshot({ status: { blocks } });
  assert.deepEqual(buttons(topClients(now, "web", top)), ["unblock undefined", "block web"]);
  assert.deepEqual(buttons(blockList(now, null)), ["unblock undefined", "unblock dns"]);
  assert.deepEqual(blocks.flatMap(({ prefix }) => buttons(clientControls(now, prefix))), ["unblock undefined", "block undefined"]);
  assert.deepEqual(actions.confirmation(now, { verb: "block", prefix: "p", service: undefined })?.fields, ["lasts", "author"]);
  assert.match(text(blockList(now, "web")), /^Blocked clients \(1\) 198\.51\.100\.0\/32 in all services Unblock block, set by alice .* expires in 2 h$/);

  const choice = { address: "", weight: "", deadline: "", lasts: "600000", author: "bob" };
  const [target, order] = [{ verb: /** @type {const} */ ("block"), prefix: "p", service: "web" }, { prefix: "p", force: false, author: "bob" }];
  assert.deepEqual(actions.request(target, choice, false), { method: "POST", path: "v1/block", body: { ...order, service: "web", for_ms: 600_000 } });
  assert.deepEqual(actions.request(target, { ...choice, scope: "all" }, false).body, { ...order, for_ms: 600_000 });
  assert.deepEqual(actions.request({ ...target, verb: "unblock" }, choice, false), { method: "POST", path: "v1/unblock", body: { ...order, service: "web" } });
});

test("64 members can be sorted, and filtered by text and by problems", () => {
  const many = Array.from({ length: 64 }, (_, at) => member(at + 1, {
    site: at % 2 ? "ams" : "fra", flows: (at * 37) % 64, liveness: at === 40 ? "suspect" : "alive",
  }));
  const site = snapshot({ members: { members: many } });
  /** @param {Partial<import('../members.js').Filter>} filter */
  const ids = (filter) => all(all(memberTable(site, { ...ALL, ...filter }), "tbody"), "tr").map((row) => Number(row.attributes["key"]));
  assert.deepEqual(ids({}).slice(0, 3), [1, 2, 3]);
  assert.deepEqual(ids({ reverse: true }).slice(0, 3), [64, 63, 62]);
  assert.equal(ids({ order: "state" })[0], 41);
  const flows = ids({ order: "flows" }).map((id) => ((id - 1) * 37) % 64);
  assert.deepEqual(flows, [...flows].sort((a, b) => b - a));
  assert.equal(ids({ words: "AMS active" }).length, 32);
  assert.deepEqual(ids({ problemsOnly: true }), [41]);
  assert.equal(ids({ words: "web" }).length, 64, "a filter for the services leaves the members");
});

test("pending changes and transfers are shown", () => {
  const members = { pending_view: "bb", members: [member(1, { ready: true }), member(2)] };
  const metrics = 'phalanx_transfer_pending_records{member="2"} 0\nphalanx_transfer_pending_records{member="3"} 1500\n';
  assert.match(text(view.inProgress(snapshot({ members }), { text: metrics, at: 0 })), /waiting for members: 2\. Transferring 1,500 flow records to member 3\.$/);
  assert.deepEqual(view.inProgress(snapshot(), null), []);
});

test("a rate needs two recent readings of the same daemon", () => {
  /**
   * @param {number} hits
   * @param {number} at
   */
  const at = (hits, at) => ({ text: `# TYPE x counter\nphalanx_packets_total{verdict="hit"} ${hits}\nphalanx_packets_total{verdict="new"} 0\n`, at });
  /**
   * @param {model.Metrics | null} before
   * @param {model.Metrics} now
   */
  const hit = (before, now) => model.rates(before, now, "phalanx_packets_total")[0]?.rate;
  assert.equal(hit(at(100, 1000), at(5100, 3000)), 2500);
  assert.equal(hit(null, at(100, 0)), null);
  assert.equal(hit(at(100, 1000), at(7, 3000)), null, "the daemon restarted");
  assert.equal(hit(at(100, 1000), at(200, 600_000)), null, "the earlier reading is too old");
  assert.match(text(view.rateTable(at(100, 1000), at(5100, 3000))), /^hit known connection 2\.5k$/);
});

/** @type {model.Override} */
const OVERRIDE = { says: "drain", file: "weight 100", author: "alice", member: 2, at_ms: Date.now(), ends_in_ms: 7_200_000, resets_in_ms: 60_000 };

test("an override is shown with its author, its expiry and the configured value", () => {
  const services = [service("web", [backend("10.0.2.1", { drain: true, overridden: OVERRIDE }), backend("10.0.2.2")])];
  const message = /drain, set by alice on member 2 at [0-9:]+; connections are reset in 60 s; expires in 2 h; this member's configuration file has weight 100/;
  const shown = snapshot({ services, members: { members: [member(1), member(2, { weight: 0, overridden: { ...OVERRIDE, resets_in_ms: null } })] } });
  assert.equal(all(pages(shown), "note").length, 1);
  assert.match(text(pages(shown)), message);
  assert.match(text(memberTable(shown, ALL)), /drained by alice .* drain, set by alice on member 2 at [0-9:]+; expires in 2 h/);
  assert.match(model.overridden({ ...OVERRIDE, ends_in_ms: null, file: null }, String), /reset in 60 s; no expiry$/);
  assert.equal(all(pages(snapshot()), "note").length, 0);
});

test("members and backends have the buttons that apply, and a read-only listener explains the tunnel", () => {
  const members = { members: [member(1), member(2, { overridden: OVERRIDE, weight: 0 })] };
  const now = snapshot({ members, services: [service("web", [backend("10.0.2.1", { drain: true })])] });
  const verbs = all([...memberTable(now, ALL), ...pages(now)], "button").flatMap(({ attributes }) => attributes["data-verb"] ?? []);
  assert.deepEqual(verbs, ["drain", "weight", "leave", "undrain", "weight", "weight"]);
  assert.match(text(readOnlyNotice(now)), /run ssh -L 7981:\/run\/phalanx\/admin\.sock root@10\.0\.1\.1 , then open/);
  assert.match(text(readOnlyNotice(snapshot({ actions: { socket: null } }))), /no admin socket/);
});

test("a service's row has its backends' states, the troubled ones first, and its bytes in both directions", () => {
  const backends = [backend("10.0.2.1", { name: "web1", usage: usage(0, 0, { ...IDLE, connections_per_second: 250, bytes_per_second: 81_000 }) }),
    backend("10.0.2.2", { drain: true }), backend("10.0.2.3", { health: "unhealthy" }), backend("10.0.2.4")];
  const rates = { ...IDLE, bytes_per_second: 1200, reply_bytes_per_second: 3_400_000 };
  const services = [service("web", backends, { usage: usage(20, 0, rates) })];
  const list = serviceList(snapshot({ services, problems: [problem("backend_handshakes_fail", { service: "web", backend: "10.0.2.4" }, "critical")] }), ALL);
  const quiet = "5 active, 0 new/s, 0 B/s in";
  assert.deepEqual(all(list, "li").map(textOf),
    [`10.0.2.3 down ${quiet}`, `10.0.2.4 healthy, with a problem ${quiet}`, "web1 healthy 0 active, 250 new/s, 81 kB/s in", `10.0.2.2 drained ${quiet}`]);
  assert.match(text(list), /Bytes\/s in Bytes\/s out .* 1\.2 k 3\.4 M$/);
  const many = Array.from({ length: 60 }, (_, at) => backend(`10.0.2.${at}`));
  assert.match(text(serviceList(snapshot({ services: [service("web", many)] }), ALL)), /10\.0\.2\.11 healthy 5 active, 0 new\/s, 0 B\/s in and 48 more/);
});

test("drops are listed once, by their reason, and stand out only while they rise", () => {
  /** @param {number} total @param {number} at */
  const read = (total, at) => ({ at, text: `phalanx_packets_total{verdict="dropped"} ${total}\nphalanx_drops_total{reason="no_backend"} ${total}` });
  assert.equal(text(view.rateTable(read(10, 0), read(50, 2000))), "no_backend dropped 20");
  assert.deepEqual([50, 10].map((total) => text(view.dropBadge(read(10, 0), read(total, 2000)))), ["20 dropped", ""]);
});

test("the dialog describes the action, and the request has the form's values", () => {
  const site = snapshot({ services: [service("web", [backend("10.0.2.1", { usage: usage(1234) })])] });
  const choice = { address: "", weight: "50", deadline: "60000", lasts: "3600000", author: " alice " };
  const drain = { verb: /** @type {const} */ ("drain"), service: "web", backend: "10.0.2.1" };
  assert.match(actions.confirmation(site, drain)?.effects.join(" ") ?? "", /stop sending it new connections\. It has 1,234 active connections/);
  assert.deepEqual(actions.request(drain, choice, false), {
    method: "POST", path: "v1/drain", body: { force: false, author: "alice", service: "web", backend: "10.0.2.1", deadline_ms: 60_000, for_ms: 3_600_000 },
  });
  // Draining a member has no deadline, because its connections move to other members. An undrain has no expiry.
  const member = { member: 2, verb: /** @type {const} */ ("drain") };
  assert.deepEqual(actions.request(member, { ...choice, lasts: "" }, true), { method: "POST", path: "v1/drain", body: { force: true, author: "alice", member: 2 } });
  assert.deepEqual(actions.request({ ...member, verb: "undrain" }, choice, false).body, { force: false, author: "alice", member: 2 });
  assert.deepEqual(actions.request({ ...member, verb: "weight" }, choice, false).body, { force: false, author: "alice", member: 2, weight: 50, for_ms: 3_600_000 });
  assert.deepEqual(actions.request({ ...member, verb: "leave" }, choice, false), { method: "POST", path: "v1/leave", body: { wait: true, force: false } });
  assert.equal(actions.confirmation(site, { ...drain, backend: "10.0.2.9" }), null);
  assert.equal(actions.confirmation(site, { ...member, member: 9 }), null);
});

test("only applied services can gain and lose backends, and each service shows its source", () => {
  const backends = [backend("10.0.2.1"), backend("10.0.2.2", { removed: true, drain: true, weight: 0 })];
  const services = [service("web", backends), service("shop", backends, { source: "api" }), service("new", [], { source: "api" })];
  const cards = pages(snapshot({ services }));
  /** @param {Tree} card */
  const verbs = (card) => all([card], "button").map(({ attributes }) => attributes["data-verb"]);
  assert.deepEqual(cards.map(verbs), [["drain", "weight"], ["add", "drain", "weight", "remove"], ["add"]]);
  assert.match(text(cards), /configuration file .* catalog Backends 1 of 1 usable .* 10\.0\.2\.2 removed, draining .* catalog Backends 0 of 0 usable Add backend$/);
  assert.match(text(serviceList(snapshot({ services: [] }), ALL)), /^No services yet/);
});

test("a read-only token is named", () => {
  assert.match(text(readOnlyNotice(snapshot({ actions: { socket: null, token: "grafana" } }))), /^The token grafana is read-only/);
});

/**
 * Adds or removes a backend on a member that answers every request like this, and returns the requests and the outcome.
 * @param {"add" | "remove"} verb
 * @param {number} status
 * @param {object} body
 */
async function edit(verb, status, body) {
  /** @type {import('../http.js').Call[]} */
  const calls = [];
  const choice = { address: " 2001:db8::9 ", weight: "50", deadline: "", lasts: "", author: "a&b" };
  const outcome = await actions.perform(actions.request({ verb, service: "a/b", backend: "10.0.2.1" }, choice, false), async (call) => {
    calls.push(call);
    return { status, etag: '"s1"', text: JSON.stringify(body) };
  });
  return { calls, ...outcome };
}

/**
 * @param {import('../api').ChangeKind} kind
 * @returns {import('../api').EditResult}
 */
const edited = (kind) => ({
  dry_run: false, changed: true, lagging: [], warnings: [], changes: [{ service: "a/b", kind: "updated", fields: [], backends: [{ backend: "2001:db8::9", kind, fields: [] }] }],
});

test("adding a backend never replaces an existing one", async () => {
  const put = { method: "PUT", path: "v1/services/a%2Fb/backends/2001%3Adb8%3A%3A9?force=false&author=a%26b", body: { weight: 50 } };
  const trial = { ...put, path: `${put.path}&dry_run=true` };
  assert.deepEqual(await edit("add", 200, edited("added")), {
    calls: [trial, { ...put, ifMatch: '"s1"' }], stage: "done", tone: "good", sentences: ["Backend 2001:db8::9 of a/b was added."],
  });
  for (const result of [edited("updated"), { ...edited("added"), changes: [] }]) {
    const { calls, tone } = await edit("add", 200, result);
    assert.deepEqual([calls, tone], [[trial], "bad"]);
  }
  const invalid = await edit("add", 422, { error: "invalid", errors: [{ field: "service.backend.address", line: 0, message: "is the VIP" }] });
  assert.deepEqual([invalid.calls, invalid.sentences], [[trial], ["service.backend.address: is the VIP"]]);
});

test("removing a backend reports lagging members, and can be forced if it is refused", async () => {
  const lagging = await edit("remove", 200, { ...edited("removed"), lagging: [{ member: 2, reason: "member 2 did not reply" }] });
  assert.deepEqual(lagging.calls, [{ method: "DELETE", path: "v1/services/a%2Fb/backends/10.0.2.1?force=false&author=a%26b" }]);
  assert.deepEqual([lagging.tone, lagging.sentences.at(-1)], ["warn", "member 2 did not reply"]);
  const error = "this is the last backend, or use --force";
  const refused = await edit("remove", 409, { error, forcible: "this is the last backend" });
  assert.deepEqual([refused.stage, refused.sentences], ["refused", ["this is the last backend"]]);
  assert.equal((await edit("remove", 409, { error })).stage, "confirm", "only the field offers force");
});

test("a service shows how its VIP is advertised", () => {
  const away = { announced: false, reason: "this member is not ready" };
  const services = [service("web", [backend("10.0.2.1")], { answered_by: 2, announcement: away }), service("old", [backend("10.0.2.1")])];
  const [web, old] = pages(snapshot({ services }));
  assert.match(text([web ?? ""]), /member 2 answers ARP for the VIP not advertised to routers by this member: this member is not ready/);
  assert(!/ARP|advertised/.test(text([old ?? ""])));
  const hooked = { address: "192.0.2.1", gateway: false, by_hook: true, awaits_hook: true, answered_by: 2, routed_by: [], advertised: false, reason: null };
  assert.deepEqual(model.advertisements(service("web", [], { answered_by: 2 }), String, hooked), [{ tone: "bad", text: "the hook of member 2 has not advertised the VIP yet" }]);
  assert.equal(model.advertisements(service("web", [], { announcement: { announced: true, reason: null } }), String)[0]?.tone, "good");
  const members = { members: [member(1, { answers_for: ["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"] })] };
  assert.match(text(memberTable(snapshot({ members }), ALL)), /answers ARP for 192\.0\.2\.1, 192\.0\.2\.2, 192\.0\.2\.3, and 1 more/);
});

test("the cluster's rates have graphs of the last minutes", () => {
  const history = [0, 2000, 1000].map((packets_per_second) => ({ ...IDLE, packets_per_second }));
  const tiles = trafficTiles(snapshot({ status: { usage: usage(1200, 81, history[2]), history } }));
  assert.match(text(tiles), /^Active connections 1,200 0 half-open, 81 closing .* Packets per second 1\.0 k last 15 s, peak 2\.0 k /);
  const lines = all(tiles, "polyline").map((line) => line.attributes["points"]);
  assert.deepEqual(lines.slice(0, 2), ["0.0,40.0 150.0,40.0 300.0,40.0", "0.0,40.0 150.0,0.0 300.0,20.0"]);
  assert.equal(all(trafficTiles(snapshot({ status: { usage: usage(0) } })), "svg").length, 0);
});

test("flow tables and sources are shown with their capacity", () => {
  const now = snapshot();
  const members = now.status.members.map((one) => ({ ...one, flow_table: { used: 412_000, max: 1_000_000 } }));
  assert.match(text(memberTable({ ...now, status: { ...now.status, members } }, ALL)), / 10 0 412k of 1\.0M /);
  const backends = [backend("10.0.2.1", { sources: { used: 300, max: 69_000 } })];
  assert.match(text(pages(snapshot({ services: [service("web", backends, { method: "snat" })] }))), /Weight Sources Active .* 100 300 of 69k 5 /);
  assert(!text(pages(now)).includes("Sources"));
});

test("members show their version and uptime, unless they cannot be asked", () => {
  assert.match(text(memberTable(snapshot(), ALL)), /active 0\.9\.0 up 3 days 33\.3 % 10 0/);
  const coverage = { age_ms: 0, complete: true, missing: [2], warnings: ["member 2 cannot be asked"] };
  const old = snapshot({ status: { members: [], coverage } });
  assert.match(text(memberTable(old, ALL)), /active 0\.9\.0 33\.3 % - 0/);
  assert.equal(text(view.remarks(old)), "The figures lack the traffic of member 2.");
});

test("a reload that needs a restart is remarked on", () => {
  /** @type {import('../api').Reload} */
  const applied = { applied: true, file: "a.toml", at_ms: Date.now(), trigger: "api", errors: [], warnings: [], needs_restart: [] };
  assert.deepEqual(view.remarks(snapshot({ status: { last_reload: applied } })), []);
  assert.match(text(view.remarks(snapshot({ status: { last_reload: { ...applied, needs_restart: ["admin.listen"] } } }))), /need a restart: admin\.listen\.$/);
});

test("replies are shown only if they pass the members", () => {
  const rates = { ...IDLE, reply_bytes_per_second: 2e7 };
  for (const [counted, isShown] of /** @type {const} */ ([[usage(1, 0, rates), true], [usage(1), false]])) {
    const state = snapshot({ status: { usage: counted }, services: [service("web", [backend("10.0.2.1")], { usage: counted })] });
    assert.equal(/to clients 20 M/.test(text(trafficTiles(state))), isShown);
    assert.equal(/Total .* 20 M$/.test(text(all(pages(state), "tfoot"))), isShown);
  }
});

test("backends show their names, check times, connections, handshakes, and rates in short form", () => {
  const rates = { connections_per_second: 0, packets_per_second: 84_123, bytes_per_second: 1_234_567 };
  const busy = { ...usage(7, 81, rates), half_open: 3, handshakes: { completed: 1200, retried: 4, abandoned: 5 } };
  const { usage: _, ...uncounted } = backend("10.0.2.2");
  const counted = backend("10.0.2.1", { name: "web-1", check_ms: 1.26, usage: busy });
  const list = pages(snapshot({ services: [service("web", [counted, uncounted], { usage: busy })] }));
  assert.deepEqual(all(list, "tr").map(textOf), [
    "Backend State Check Weight Active Half-open Completed Retried Abandoned New/s Packets/s Bytes/s in Bytes/s out Actions",
    "web-1 10.0.2.1 healthy 1.3 ms 100 7 3 1,200 4 5 0 84 k 1.2 M - Drain Weight",
    "10.0.2.2 healthy - 100 - - - - - - - - - Drain Weight",
    "Total 7 3 1,200 4 5 0 84 k 1.2 M -",
  ]);
  assert(!/Retried/.test(text(pages(snapshot({ services: [service("dns", [counted], { protocol: "udp" })] })))), "UDP has no handshakes");
  const read = [0, 0.25, 7, 12.4, 999.4, 999.6, 9_949, 9_950, 123_456, 999_500, 5e9].map((value) => short(value).join(""));
  assert.deepEqual(read, ["0", "0.3", "7", "12", "999", "1.0k", "9.9k", "10k", "123k", "1.0M", "5.0G"]);
});

test("markup in names is rendered as text", () => {
  const name = '<img src=x onerror="alert(1)">&amp;';
  const trees = serviceList(snapshot({ services: [service(name, [backend("10.0.2.1")])] }), ALL);
  assert.equal(all(trees, "img").length, 0);
  assert(text(trees).includes(name));
});

test("the client's address and port can be in one field or in two", () => {
  assert.equal(model.client(" 198.51.100.7 ", "1234"), "198.51.100.7:1234");
  assert.equal(model.client("2001:db8::7", "1234"), "[2001:db8::7]:1234");
  assert.equal(model.client("[2001:db8::7]", "1234"), "[2001:db8::7]:1234");
  assert.equal(model.client("198.51.100.7:1234", ""), "198.51.100.7:1234");
});

/**
 * @param {string[][]} rows
 * @returns {string}
 */
function columns(rows) {
  const widths = (rows[0] ?? []).map((_, column) => Math.max(...rows.map((row) => (row[column] ?? "").length)));
  return rows.map((row) => `${row.map((value, column) => value.padEnd(widths[column] ?? 0)).join("  ").trimEnd()}\n`).join("");
}

test("explain output matches the CLI's", () => {
  // Generated by the CLI's tests, in crates/commands/src/text/explain.rs.
  /** @type {{ answer: model.Explain, text: string }[]} */
  const cases = JSON.parse(readFileSync(new URL("explain.json", import.meta.url), "utf8"));
  assert(cases.length > 1);
  for (const { answer, text: expected } of cases) {
    const { facts, ranking, holders, silent } = model.explanation(answer, String);
    const lines = facts.map(([name, value]) => `${name.padEnd(13)}${value}\n`).join("");
    const held = holders.length > 0 ? columns(holders) : "no member holds the flow\n";
    assert.equal(`${lines}\n${columns(ranking)}\n${held}${silent ? `no response from members: ${silent}\n` : ""}`, expected);
  }
});

test("NAT backends on one address have their own rows and actions", () => {
  const backends = [8080, 8081].map((port) => backend("2001:db8::21", { port, weight: port }));
  const now = snapshot({ services: [service("web", backends, { method: "nat", gateway: "2001:db8::1" })], actions: { taken: true } });
  const cards = pages(now);
  assert.match(text(cards), /via nat; gateway 2001:db8::1/);
  assert.deepEqual(all(cards, "tr").slice(1).map((row) => row.attributes["key"]), ["[2001:db8::21]:8080", "[2001:db8::21]:8081"]);
  assert.equal(actions.confirmation(now, { verb: "weight", service: "web", backend: "[2001:db8::21]:8081" })?.weight, 8081);
});

test("a service shows its ports, affinity and allowed sources", () => {
  const range = service("ftp", [], { port: 20, last_port: 30, affinity_prefix: 24, allowed_sources: ["10.0.0.0/8", "192.0.2.7/32"] });
  assert.equal(model.settings(range), "tcp 192.0.2.1:20-30 via l2; client affinity by /24; allowed sources 10.0.0.0/8, 192.0.2.7/32");
  const choices = serviceChoice(snapshot({ services: [service("web", []), service("rest", [], { port: 0, last_port: 65_535 })] }));
  assert.equal(text(choices), "rest (tcp 192.0.2.1:all) web (tcp 192.0.2.1:80)");
  assert.deepEqual(all(choices, "option").map((option) => option.attributes["value"]), ["tcp 192.0.2.1:", "tcp 192.0.2.1:80"]);
});

test("a previous load balancer is safe to retire only when all its services are", () => {
  /** @type {model.Takeover} */
  const safe = { service: "web", previous: "10.0.1.5", state: "safe", connections: 0, quiet_ms: 9, idle_timeout_ms: 9, missing: [], summary: "safe" };
  /** @param {Partial<model.Takeover>} other */
  const tile = (other) => text(view.summary(snapshot({ status: { takeovers: [safe, { ...safe, service: "mail", ...other }] } })).slice(3));
  assert.match(tile({}), /^Takeover from 10\.0\.1\.5 safe to retire/);
  assert.match(tile({ state: "active", connections: 3 }), /keep it running 3 connections still go to it\.$/);
  assert.match(tile({ state: "quiet", summary: "none seen for 1s" }), /keep it running mail: none seen for 1s$/);
  assert.match(text(pages(snapshot({ services: [service("web", [], { takeover: safe })] }))), /takeover from 10\.0\.1\.5: safe/);
});

test("an older revision can be restored, after a preview that changes nothing", async () => {
  const revision = { at_ms: 0, author: "alice", member: 1, overwritten: false, changes: edited("removed").changes };
  const revisions = [{ ...revision, id: "new" }, { ...revision, id: "old", overwritten: true }];
  const [newest = "", older = ""] = revisionList(revisions, String).map(textOf);
  assert.match(older, /alice on member 1 overwritten Restore Service a\/b: backend 2001:db8::9 removed\./);
  assert.equal(newest.includes("Restore"), false);

  const call = actions.request({ verb: "rollback", revision: "old", previewed: '"c1"' }, { address: "", weight: "", deadline: "", lasts: "", author: "bob" }, false);
  /** @type {string[]} */
  const sent = [];
  /** @type {actions.Send} */
  const send = async ({ method, path, ifMatch }) => {
    sent.push(`${method} ${path} ${ifMatch}`.trim());
    return { status: 200, etag: '"c1"', text: JSON.stringify(edited("added")) };
  };
  assert.deepEqual(await actions.preview(call, send), { sentences: ["Service a/b: backend 2001:db8::9 added."], etag: '"c1"' });
  assert.equal((await actions.perform(call, send)).stage, "done");
  const path = "POST v1/history/old/rollback?force=false&author=bob";
  assert.deepEqual(sent, [`${path}&dry_run=true`, `${path} "c1"`]);
});

test("members show their site's drain, and the responding one its BGP peerings", () => {
  const now = snapshot({ members: { members: [member(1, { site: "oslo" }), member(2, { site: "paris" })] } });
  const up = { peer: "gateway", address: "10.0.1.1", asn: 1, established: true, since_ms: 0, reason: null, ipv4: true, ipv6: false, routes: 2, drops: 0, yields: false, bfd: true, bfd_reason: null };
  const overridden = { says: "drain", file: null, author: "alice", member: 1, at_ms: 0, ends_in_ms: null, resets_in_ms: null };
  const peerings = [up, { ...up, address: "10.0.1.2", established: false, reason: "BFD went down" }];
  const shown = text(memberTable({ ...now, status: { ...now.status, peerings, drained_sites: [{ site: "paris", overridden }] } }, ALL));
  assert.match(shown, /oslo .* BGP with 10\.0\.1\.1 is established, 2 routes, BFD up; BGP with 10\.0\.1\.2 is down: BFD went down 2 .* site paris: drain, set by alice/);
});

test("the services of several sites that have a common name are one entry", () => {
  const part = (/** @type {string} */ site, /** @type {Partial<model.BackendStatus>} */ state) =>
    service(`web-${site}`, [backend("10.0.2.1", { site: "a", ...state })], { site, common_name: "web", usage: usage(5) });
  const now = snapshot({
    services: [part("a", {}), part("b", { health: "unhealthy", spare: true }), service("mail", [])],
    problems: [problem("service_on_spares", { service: "web-b" })],
  });
  assert.deepEqual(now.entries.map(({ name }) => name), ["web", "mail"]);
  const [web] = now.entries;
  if (!web) throw new Error("no entry");
  assert.deepEqual([model.serviceNamed(now, "web"), model.serviceNamed(now, "web-b")], [web, now.services[1]]);
  assert.deepEqual(web.backends.map((one) => [one.health, one.spare, one.usage?.active]), [["unhealthy", false, 10]]);
  assert.equal(model.problemFinder(now.problems)(web).length, 1);
  assert.match(serviceFacts(now, web).map(textOf).join(" "), /At a: web-a.*At b: web-b/);
  assert.match(backendList(now, web).map(textOf).join(" "), /Site/);
});

test("a host's problem belongs to the services in which it is down, and the filter finds them", () => {
  const services = [service("web", [backend("10.0.2.1", { port: 80, health: "unhealthy" })]), service("ssh", [backend("10.0.2.1")]), service("dns", [backend("10.0.2.2")])];
  const now = snapshot({ services, problems: [problem("backend_unhealthy", { backend: "10.0.2.1" })] });
  assert.deepEqual(services.map((one) => /elsewhere/.test(text(serviceProblems(now, one)))), [false, true, true]);
  for (const words of ["down", "backend_unhealthy"]) assert.deepEqual(all(serviceList(now, { ...ALL, words }), "a").map(textOf), ["web"]);
});

test("each drained site, member and host is named once", () => {
  const drained = backend("10.0.2.1", { name: "app1", drain: true, overridden: OVERRIDE });
  const others = [backend("10.0.2.2", { drain: true, ejected: true }), backend("10.0.2.3", { drain: true, removed: true }), backend("10.0.2.4", { drain: true, standby: true })];
  const services = Array.from({ length: 60 }, (_, at) => service(`s${at}`, [drained, ...others, backend("10.0.2.5", { drain: at === 7 })]));
  assert.deepEqual(drainList(snapshot({ services })).map(textOf),
    ["Host 10.0.2.5 is drained in s7, by the configuration", "Host app1 (10.0.2.1) is drained in 60 services, by alice"]);
  const members = { members: [member(1, { weight: 0 }), member(2, { weight: 0, overridden: OVERRIDE })] };
  const status = { drained_sites: [{ site: "oslo", overridden: OVERRIDE }] };
  assert.match(text(drainList(snapshot({ services, members, status }))), /^Site oslo is drained, by alice Member 2 is drained, by alice Host .* 1 more Host app1/);
  assert.deepEqual(drainList(snapshot()), []);
});

test("a search takes an address with or without a port, or a prefix", () => {
  for (const [entered = "", ...expected] of [
    ["198.51.100.7", "198.51.100.7", "", "198.51.100.7/32"],
    ["198.51.100.7:40000", "198.51.100.7", "40000", "198.51.100.7/32"],
    ["198.51.100.0/24", "198.51.100.0", "", "198.51.100.0/24"],
    ["2001:DB8::7", "2001:db8::7", "", "2001:db8::7/128"],
    ["[2001:db8::7]:9", "2001:db8::7", "9", "2001:db8::7/128"],
    ["2001:db8::/64", "2001:db8::", "", "2001:db8::/64"],
    ["::ffff:198.51.100.7", "198.51.100.7", "", "198.51.100.7/32"],
  ]) {
    assert.deepEqual(Object.values(model.searched(entered)), expected);
    assert.deepEqual([clientOf(clientLink(entered)), serviceOf(clientLink(entered))], [entered, null]);
  }
});

test("the dialog says that a weight ends a drain", () => {
  const now = snapshot({
    services: [service("web", [backend("10.0.2.1", { drain: true }), backend("10.0.2.2")])], members: { members: [member(1, { weight: 0, overridden: OVERRIDE }), member(2)] },
  });
  const targets = [...["10.0.2.1", "10.0.2.2"].map((backend) => ({ service: "web", backend })), { member: 1 }, { member: 2 }];
  assert.deepEqual(targets.map((target) => /ends the drain/.test(`${actions.confirmation(now, { verb: "weight", ...target })?.effects}`)), [true, false, true, false]);
});
