// Tests the page's logic without a browser: node --test crates/admin-server/page/test/page.test.js

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { revisionList } from "../history.js";
import { memberTable } from "../members.js";
import * as model from "../model.js";
import * as actions from "../actions.js";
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
    id, address: `10.0.1.${id}`, site: "", weight: 100, state: "active", liveness: "alive", boot: 1, generation: 1, cache: true,
    version: "0.1.0", admin_address: null, view_digest: "aa", waits: null, ready: false, flows: 10, unprotected_flows: 0,
    rows_owned: 100, rows_backed_up: 100, overridden: null, ...other,
  };
}

const IDLE = { connections_per_second: 0, packets_per_second: 0, bytes_per_second: 0 };

/**
 * @param {number} active
 * @returns {model.Usage}
 */
const usage = (active, closing = 0, rates = IDLE) => ({ active, closing, finishing: 0, rates });

/**
 * @param {string} address
 * @param {Partial<model.BackendStatus>} [other]
 * @returns {model.BackendStatus}
 */
function backend(address, other = {}) {
  return { address, weight: 100, drain: false, removed: false, spare: false, health: "healthy", awaits_check: false, reason: null, flows: 9, usage: usage(5), overridden: null, traffic: null, ...other };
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
 * @param {{ members?: Partial<model.Members>, services?: model.ServiceStatus[], status?: Partial<model.Overview>, actions?: Partial<model.Actions>, metrics?: string, at?: number }} other
 * @returns {Snapshot}
 */
function snapshot({ members, services, status, actions, metrics = "", at = 0 } = {}) {
  const listed = members?.members ?? [member(1), member(2), member(3)];
  return {
    members: {
      cluster: "lab", local: 1, view_digest: "aa", pending_view: null, warnings: [], members: listed, lost: [], sites: [], ...members,
    },
    services: { vips: [], services: services ?? [service("web", [backend("10.0.2.1"), backend("10.0.2.2")])] },
    status: {
      cluster: "lab", local: 1, version: "0.3.0", forwarder: "xdp", uptime_ms: 1000, health: { ready: true, safe_to_lose: true, reasons: [], awaits_acknowledgements: false, notes: [] },
      warnings: [], members: listed.map((member) => ({ ...member, uptime_ms: 3 * 86_400_000, usage: usage(member.flows) })), lost: [], vips: [],
      services: 1, backends: 2, unhealthy: [], overrides: [], last_reload: null, usage: null, coverage: null, history: [], ...status,
    },
    changes: [],
    actions: { taken: false, socket: "/run/phalanx/admin.sock", ...actions },
    metrics,
    at,
  };
}

/** @type {import('../members.js').Filter} */
const ALL = { words: "", problemsOnly: false, order: "id", reverse: false };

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
  const members = { members: [member(1), member(3, { liveness: "suspect" })], lost: [{ id: 2, address: "10.0.1.2", lost_ms: 90_000 }] };
  const degraded = snapshot({ members });
  assert.match(text(view.summary(degraded)), /1 of 3 alive suspected: 3; lost: 2/);
  const table = memberTable(degraded, ALL);
  assert.match(text(all(table, "tr").slice(2, 3)), /^2 10\.0\.1\.2 - lost 90 s ago/);
  assert.deepEqual(all(table, "tr").map((row) => row.attributes["class"]), [undefined, undefined, "bad", "warn"]);
});

test("a member that has rejoined is not listed as lost", () => {
  const members = { lost: [{ id: 2, address: null, lost_ms: 1 }] };
  assert.equal(all(memberTable(snapshot({ members }), ALL), "tr").length, 4);
});

test("connections without a backup are counted per member", () => {
  const members = { members: [member(1, { unprotected_flows: 1200 }), member(2), member(3, { unprotected_flows: 34 })] };
  assert.match(text(view.summary(snapshot({ members }))), /without a backup 1,234 At risk if their member fails: 1,200 on member 1, 34 on member 3\./);
  assert.match(text(view.summary(snapshot())), /without a backup 0 No single member failure breaks a connection\./);
  const busy = { members: [member(1, { flows: 9_900, unprotected_flows: 99 }), member(2, { flows: 0 })] };
  assert.match(text(view.summary(snapshot({ members: busy }))), /without a backup 99 New connections, being replicated\./);
});

test("spare backends are marked, and a service that uses them is highlighted", () => {
  const spare = backend("10.0.2.9", { spare: true });
  const idle = service("idle", [backend("10.0.2.1"), spare]);
  const used = service("used", [backend("10.0.2.1", { drain: true }), spare], { uses_spares: true });
  const cards = all(serviceList(snapshot({ services: [idle, used] }), ALL), "service");
  const card = (/** @type {string} */ tone) => text(cards.filter(({ attributes }) => attributes["class"] === `service ${tone}`));
  assert.match(card("good"), /^idle .* 1 backend, 1 spare .* 10\.0\.2\.9 spare, healthy/);
  assert.match(card("warn"), /^used .* no usable regular backend: using spares/);
});

test("a service without a healthy backend is highlighted, and each backend shows why it is down", () => {
  const down = { health: /** @type {const} */ ("unhealthy"), reason: "status 503 instead of 200", down_since_ms: Date.now() };
  const dead = service("dns", [backend("10.0.2.1", down), backend("10.0.2.2", { ...down, reason: null })], { fail_open: true });
  const half = service("web", [backend("10.0.2.1", down), backend("10.0.2.3")]);
  const list = serviceList(snapshot({ services: [dead, half, service("ok", [backend("10.0.2.3")])] }), ALL);
  assert.deepEqual(all(list, "service").map((card) => card.attributes["class"]), ["service bad", "service warn", "service good"]);
  assert.match(text(list), /no healthy backend: failing open to all .* down since [0-9:]+ .* status 503 instead of 200 .* no check has passed yet/);
  const overridden = { says: "drain", file: "weight 100", author: "alice", member: 1, at_ms: 0, ends_in_ms: null, resets_in_ms: null };
  assert.equal(model.backendState(backend("10.0.2.1", { drain: true, overridden })).text, "drained by alice");
  const drained = service("old", [backend("10.0.2.1", { drain: true })]);
  assert.match(text(serviceList(snapshot({ services: [drained] }), ALL)), /no backend accepts new connections/);
});

test("an unhealthy backend stays visible when the healthy ones are collapsed", () => {
  const backends = Array.from({ length: 100 }, (_, at) => backend(`10.0.2.${at}`, at === 70 ? { health: "unhealthy" } : {}));
  const list = serviceList(snapshot({ services: [service("web", backends)] }), ALL);
  const [folded] = all(list, "details");
  assert(folded);
  assert.match(textOf(folded), /^99 healthy backends with 495 active connections/);
  assert(!textOf(folded).includes("10.0.2.70 ") && text(list).includes("10.0.2.70 "));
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
  assert.deepEqual(ids({ words: "nowhere" }), []);
});

test("pending changes and transfers are shown", () => {
  const members = { pending_view: "bb", members: [member(1, { ready: true }), member(2)] };
  const metrics = 'phalanx_transfer_pending_records{member="2"} 0\nphalanx_transfer_pending_records{member="3"} 1500\n';
  assert.match(text(view.inProgress(snapshot({ members, metrics }))), /waiting for members: 2\. Transferring 1,500 flow records to member 3\.$/);
  assert.match(text(view.inProgress(snapshot())), /^No pending membership change/);
});

test("a rate needs two recent snapshots of the same daemon", () => {
  /**
   * @param {number} hits
   * @param {number} at
   */
  const at = (hits, at) => snapshot({ metrics: `# TYPE x counter\nphalanx_packets_total{verdict="hit"} ${hits}\nphalanx_packets_total{verdict="new"} 0\n`, at });
  /**
   * @param {Snapshot | null} before
   * @param {Snapshot} now
   */
  const hit = (before, now) => model.rates(before, now, "phalanx_packets_total")[0]?.rate;
  assert.equal(hit(at(100, 1000), at(5100, 3000)), 2500);
  assert.equal(hit(null, at(100, 0)), null);
  assert.equal(hit(at(100, 1000), at(7, 3000)), null, "the daemon restarted");
  assert.equal(hit(at(100, 1000), at(200, 600_000)), null, "the earlier snapshot is too old");
  assert.match(text(view.rateTable(at(100, 1000), at(5100, 3000))), /^hit known connection 2,500$/);
});

/** @type {model.Override} */
const OVERRIDE = { says: "drain", file: "weight 100", author: "alice", member: 2, at_ms: Date.now(), ends_in_ms: 7_200_000, resets_in_ms: 60_000 };

test("an override is shown with its author, its expiry and the configured value", () => {
  const services = [service("web", [backend("10.0.2.1", { drain: true, overridden: OVERRIDE }), backend("10.0.2.2")])];
  const message = /drain, set by alice on member 2 at [0-9:]+; connections are reset in 60 s; expires in 2 h; this member's configuration file has weight 100/;
  const shown = snapshot({ services, members: { members: [member(1), member(2, { weight: 0, overridden: { ...OVERRIDE, resets_in_ms: null } })] } });
  assert.equal(all(serviceList(shown, ALL), "note").length, 1);
  assert.match(text(serviceList(shown, ALL)), message);
  assert.match(text(memberTable(shown, ALL)), /drained by alice .* drain, set by alice on member 2 at [0-9:]+; expires in 2 h/);
  assert.match(model.overridden({ ...OVERRIDE, ends_in_ms: null, file: null }, "12:00:00"), /reset in 60 s; no expiry$/);
  assert.equal(all(serviceList(snapshot(), ALL), "note").length, 0);
});

test("a read-only listener shows tunnel instructions instead of action buttons", () => {
  /** @param {Snapshot} snapshot */
  const verbs = (snapshot) => all([...memberTable(snapshot, ALL), ...serviceList(snapshot, ALL)], "button").flatMap(({ attributes }) => attributes["data-verb"] ?? []);
  const readOnly = snapshot();
  assert.deepEqual(verbs(readOnly), []);
  assert.match(text(view.readOnlyNotice(readOnly)), /Read-only\. .* ssh -L 7981:\/run\/phalanx\/admin\.sock root@10\.0\.1\.1 , then open/);
  assert.match(text(view.readOnlyNotice(snapshot({ actions: { socket: null } }))), /no admin socket/);
  const members = { members: [member(1), member(2, { overridden: OVERRIDE, weight: 0 })] };
  const services = [service("web", [backend("10.0.2.1", { drain: true })])];
  const hasActions = snapshot({ members, services, actions: { taken: true, socket: null } });
  assert.deepEqual(verbs(hasActions), ["drain", "weight", "leave", "undrain", "weight", "weight"]);
  assert.deepEqual(view.readOnlyNotice(hasActions), []);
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
  /** @param {boolean} taken */
  const cards = (taken) => serviceList(snapshot({ services, actions: { taken } }), ALL);
  /** @param {Tree} card */
  const verbs = (card) => all([card], "button").map(({ attributes }) => attributes["data-verb"]);
  assert.deepEqual(cards(true).map(verbs), [["drain", "weight"], ["add", "drain", "weight", "remove"], ["add"]]);
  assert.deepEqual(cards(false).map(verbs), [[], [], []]);
  assert.match(text(cards(false)), /^web source: file .* shop source: api .* 1 backend Backend .* 10\.0\.2\.2 removed, draining .* new source: api .* no backends$/);
  assert.match(text(serviceList(snapshot({ services: [] }), ALL)), /^No services yet/);
});

test("lagging members, conflicts and a read-only token are shown", () => {
  const catalog = { etag: "a", lagging: [{ member: 2, reason: "member 2 cannot store the catalog" }], conflicts: ["the file overrides web"] };
  assert.deepEqual(all(view.warnings(snapshot({ status: { catalog } })), "li").map(textOf), ["member 2 cannot store the catalog", "the file overrides web"]);
  assert.match(text(view.readOnlyNotice(snapshot({ actions: { socket: null, token: "grafana" } }))), /^The token grafana is read-only/);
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
  const [web, old] = serviceList(snapshot({ services }), ALL);
  assert.match(text([web ?? ""]), /member 2 answers ARP for the VIP not advertised to routers by this member: this member is not ready/);
  assert(!/ARP|advertised/.test(text([old ?? ""])));
  assert.equal(model.advertisements(service("web", [], { announcement: { announced: true, reason: null } }))[0]?.tone, "good");
  const members = { members: [member(1, { answers_for: ["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"] })] };
  assert.match(text(memberTable(snapshot({ members }), ALL)), /answers ARP for 192\.0\.2\.1, 192\.0\.2\.2, 192\.0\.2\.3, and 1 more/);
});

test("the cluster's rates have graphs of the last minutes", () => {
  const history = [0, 2000, 1000].map((packets_per_second) => ({ ...IDLE, packets_per_second }));
  const tiles = trafficTiles(snapshot({ status: { usage: usage(1200, 81, history[2]), history } }));
  assert.match(text(tiles), /^Active connections 1,200 81 closing .* Packets per second 1\.0 k last 15 s, peak 2\.0 k /);
  const lines = all(tiles, "polyline").map((line) => line.attributes["points"]);
  assert.deepEqual(lines.slice(0, 2), ["0.0,40.0 150.0,40.0 300.0,40.0", "0.0,40.0 150.0,0.0 300.0,20.0"]);
  assert.equal(all(trafficTiles(snapshot({ status: { usage: usage(0) } })), "svg").length, 0);
});

test("members show their version and uptime, unless they cannot be asked", () => {
  assert.match(text(memberTable(snapshot(), ALL)), /active 0\.1\.0 3 days 33\.3 % 10 0/);
  const coverage = { age_ms: 0, complete: true, missing: [2], warnings: ["member 2 cannot be asked"] };
  const old = snapshot({ status: { members: [], coverage } });
  assert.match(text(memberTable(old, ALL)), /active 0\.1\.0 - 33\.3 % - 0/);
  assert.equal(text(view.warnings(old)), "member 2 cannot be asked");
});

test("a refused reload is a warning", () => {
  /** @type {import('../api').Reload} */
  const applied = { applied: true, file: "a.toml", at_ms: Date.now(), trigger: "api", errors: [], warnings: [], needs_restart: [] };
  assert.deepEqual(view.warnings(snapshot({ status: { last_reload: applied } })), []);
  const last_reload = { ...applied, applied: false, errors: ["a.toml:7: unknown field"] };
  assert.match(text(view.warnings(snapshot({ status: { last_reload } }))), /was refused: a\.toml:7: unknown field$/);
});

test("backends show the cluster's connections, and rates in short form", () => {
  const busy = usage(7, 81, { connections_per_second: 0, packets_per_second: 84_123, bytes_per_second: 1_234_567 });
  const { usage: _, ...uncounted } = backend("10.0.2.2");
  const list = serviceList(snapshot({ services: [service("web", [backend("10.0.2.1", { usage: busy }), uncounted], { usage: busy })] }), ALL);
  assert.match(text(list), /Active Closing New\/s Packets\/s Bytes\/s 10\.0\.2\.1 healthy 100 7 81 0 84 k 1\.2 M 10\.0\.2\.2 healthy 100 - - - - - Total 7 81 0 84 k 1\.2 M$/);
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
    const { facts, ranking, holders, silent } = model.explanation(answer);
    const lines = facts.map(([name, value]) => `${name.padEnd(13)}${value}\n`).join("");
    const held = holders.length > 0 ? columns(holders) : "no member holds the flow\n";
    assert.equal(`${lines}\n${columns(ranking)}\n${held}${silent ? `no response from members: ${silent}\n` : ""}`, expected);
  }
});

test("NAT backends on one address have their own rows and actions", () => {
  const backends = [8080, 8081].map((port) => backend("2001:db8::21", { port, weight: port }));
  const now = snapshot({ services: [service("web", backends, { method: "nat", gateway: "2001:db8::1" })], actions: { taken: true } });
  const cards = serviceList(now, ALL);
  assert.match(text(cards), /via nat; gateway 2001:db8::1/);
  assert.deepEqual(all(cards, "tr").slice(1).map((row) => row.attributes["key"]), ["[2001:db8::21]:8080", "[2001:db8::21]:8081"]);
  assert.equal(actions.confirmation(now, { verb: "weight", service: "web", backend: "[2001:db8::21]:8081" })?.weight, 8081);
});

test("a service shows its ports, affinity and allowed sources", () => {
  const range = service("ftp", [], { port: 20, last_port: 30, affinity_prefix: 24, allowed_sources: ["10.0.0.0/8", "192.0.2.7/32"] });
  assert.equal(model.settings(range), "tcp 192.0.2.1:20-30 via l2; client affinity by /24; allowed sources 10.0.0.0/8, 192.0.2.7/32");
  const choices = view.serviceChoice(snapshot({ services: [service("web", []), service("rest", [], { port: 0, last_port: 65_535 })] }));
  assert.equal(text(choices), "web (tcp 192.0.2.1:80) rest (tcp 192.0.2.1:all)");
  assert.deepEqual(all(choices, "option").map((option) => option.attributes["value"]), ["tcp 192.0.2.1:80", "tcp 192.0.2.1:"]);
});

test("a previous load balancer is safe to retire only when all its services are", () => {
  /** @type {model.Takeover} */
  const safe = { service: "web", previous: "10.0.1.5", state: "safe", connections: 0, quiet_ms: 9, idle_timeout_ms: 9, missing: [], summary: "safe" };
  /** @param {Partial<model.Takeover>} other */
  const tile = (other) => text(view.summary(snapshot({ status: { takeovers: [safe, { ...safe, service: "mail", ...other }] } })).slice(4));
  assert.match(tile({}), /^Takeover from 10\.0\.1\.5 safe to retire/);
  assert.match(tile({ state: "active", connections: 3 }), /keep it running 3 connections still go to it\.$/);
  assert.match(tile({ state: "quiet", summary: "none seen for 1s" }), /keep it running mail: none seen for 1s$/);
  assert.match(text(serviceList(snapshot({ services: [service("web", [], { takeover: safe })] }), ALL)), /takeover from 10\.0\.1\.5: safe/);
});

test("an older revision can be restored, after a preview that changes nothing", async () => {
  const revision = { at_ms: 0, author: "alice", member: 1, overwritten: false, changes: edited("removed").changes };
  const revisions = [{ ...revision, id: "new" }, { ...revision, id: "old", overwritten: true }];
  const [newest = "", older = ""] = revisionList(revisions, true).map(textOf);
  assert.match(older, /alice on member 1 overwritten Restore Service a\/b: backend 2001:db8::9 removed\./);
  assert.equal((newest + revisionList(revisions, false).map(textOf).join()).includes("Restore"), false);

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
