// Polls the member, and renders the overview, or the service or client that the URL's fragment names.

import { blockList } from "./blocks.js";
import { clientControls, connectionList, topClients } from "./clients.js";
import * as dialog from "./dialog.js";
import { byId, element, input, render } from "./dom.js";
import { drainList } from "./drains.js";
import { eventList } from "./events.js";
import * as explain from "./explain.js";
import { Feed } from "./feed.js";
import { revisionList } from "./history.js";
import { memberTable, ORDERS } from "./members.js";
import * as model from "./model.js";
import { clusterProblems, serviceProblems, verdict } from "./problems.js";
import { clientLink, clientOf, serviceLink, serviceOf } from "./route.js";
import { backendList, serviceFacts } from "./service.js";
import { serviceList } from "./services.js";
import { linkTable } from "./sites.js";
import * as token from "./token.js";
import { trafficTiles } from "./traffic.js";
import { number, roughDuration, timeOfDay } from "./units.js";
import * as view from "./view.js";

/**
 * @typedef {import('./dom.js').Tree} Tree
 * @typedef {import('./model.js').Snapshot} Snapshot
 */

/** The pace of the status and the problems. The data changes more often, but faster updates are hard to read. */
const URGENT = { min_ms: 2000, max_ms: 10_000, timeout_ms: 5000 };

/** The pace of responses that grow with the number of services. */
const LARGE = { min_ms: 2000, max_ms: 20_000, timeout_ms: 15_000 };

/** The pace of the events, for which the member asks all others. */
const ASKS_PEERS = { min_ms: 4000, max_ms: 15_000, timeout_ms: 15_000 };

/** The pace of requests that make every member scan its flow table, and of the history, which is read when it changes. */
const RARE = { min_ms: 60_000, max_ms: 300_000, timeout_ms: 30_000 };

/** The metrics that the overview shows. All others would be megabytes with a large catalog. */
const METRICS = "metrics?name[]=phalanx_packets_total&name[]=phalanx_drops_total&name[]=phalanx_transfer_pending_records";

/** The number of top clients and of connections on a page. */
const [TOP_CLIENTS, CONNECTIONS] = [10, 20];

/** @type {Feed<Pick<Snapshot, "members" | "status" | "actions">>} */
const cluster = new Feed(URGENT, (status, members, actions) => ({ status: JSON.parse(status), members: JSON.parse(members), actions: JSON.parse(actions) }), clusterChanged);
/** @type {Feed<import('./api').Services>} */
const services = new Feed(LARGE, (body) => JSON.parse(body), show);
/** @type {Feed<{ before: model.Metrics | null, now: model.Metrics }>} */
const metrics = new Feed(LARGE, (text) => ({ before: metrics.value?.now ?? null, now: { text, at: performance.now() } }), show);
/** @type {Feed<import('./api').Events>} */
const events = new Feed(ASKS_PEERS, (body) => JSON.parse(body), show);
/** @type {Feed<import('./api').History>} */
const revisions = new Feed(RARE, (body) => JSON.parse(body), show);
/** @type {Feed<import('./api').TopClients>} */
const top = new Feed(RARE, (body) => JSON.parse(body), show);
/** @type {Feed<import('./api').Connections>} */
const connections = new Feed(RARE, (body) => JSON.parse(body), show);

/** @type {import('./members.js').Filter} */
const filter = { words: "", problemsOnly: false, order: "name", reverse: false, serviceOrder: "State", serviceReverse: false, page: 0 };

/** The state of the catalog for which the revisions were read. */
let catalogState = "";

/** The problems that screen readers have been told of, or that existed when the page was loaded. */
let announced = /** @type {Set<string> | null} */ (null);

const snapshot = () => cluster.value && model.snapshot(cluster.value, services.value?.services ?? [], cluster.isStale);

function clusterChanged() {
  if (cluster.isUnauthorized) token.ask();
  else if (cluster.error === "") token.showForm(false);
  const { catalog, problems } = cluster.value?.status ?? {};
  const state = `${catalog?.etag} ${catalog?.conflicts.length}`;
  if (state !== catalogState || (revisions.error !== "" && cluster.error === "")) void revisions.refresh();
  catalogState = state;
  if (problems) announce(problems.problems);
  show();
}

/**
 * Announces the worst new problem to screen readers.
 * @param {model.Problem[]} problems
 */
function announce(problems) {
  /** @param {model.Problem} problem */
  const key = ({ code, subject }) => JSON.stringify([code, subject]);
  const fresh = problems.find((problem) => announced?.has(key(problem)) === false);
  if (fresh) render(byId("announcer"), [`${fresh.severity}: ${fresh.detail}`]);
  announced = new Set(problems.map(key));
}

/**
 * Polls what the current page shows, and nothing else.
 * @param {Snapshot | null} now
 * @param {string | null} name the service whose page is open
 * @param {string | null} client the client whose page is open
 */
function follow(now, name, client) {
  const isOpen = now !== null && !cluster.isUnauthorized;
  const isOverview = isOpen && name === null && client === null;
  const service = isOpen && model.serviceNamed(now, name) ? `service=${encodeURIComponent(name ?? "")}` : "";
  const kinds = input("event-kinds").value;
  services.follow(isOpen ? ["v1/services"] : []);
  metrics.follow(isOverview ? [METRICS] : []);
  revisions.follow(isOverview ? ["v1/history"] : []);
  events.follow(isOverview ? [`v1/events${kinds && `?kind=${kinds}`}`] : service ? [`v1/events?${service}`] : []);
  top.follow(service ? [`v1/top?${service}&${input("top-grouping").value}&limit=${TOP_CLIENTS}`] : []);
  const from = isOpen && client !== null ? `client=${encodeURIComponent(model.searched(client).prefix)}` : "";
  const state = input(from ? "client-state" : "connection-state").value;
  connections.follow(service || from ? [`v1/connections?${service || from}&state=${state}&limit=${CONNECTIONS}`] : []);
}

function show() {
  const [now, name] = [snapshot(), serviceOf(location.hash)];
  const client = clientOf(location.hash);
  follow(now, name, client);
  showUnresponsive();
  if (!now) return;
  const { members, status, label } = now;
  render(byId("identity"), [`cluster ${members.cluster}, member ${label(members.local)}, version ${status.version}, ${status.forwarder}, up ${roughDuration(status.uptime_ms)}`]);
  render(byId("updated"), asOf(cluster));
  byId("overview").hidden = name !== null || client !== null;
  byId("client-page").hidden = client === null;
  byId("service-page").hidden = name === null;
  if (name !== null) showService(now, name);
  else if (client !== null) showClient(now, client);
  else showOverview(now);
  const page = name ?? client;
  const alarm = verdict(now).tone === "good" && status.health.ready ? "" : "(!) ";
  document.title = `${alarm}${page === null ? "" : `${page}, `}${members.cluster}, member ${label(members.local)} - Phalanx`;
}

/** Keeps showing the last known status of a member that does not respond, below a banner. */
function showUnresponsive() {
  const silent = cluster.error !== "" && !cluster.isUnauthorized;
  const since = cluster.at ? ` since ${timeOfDay(cluster.at, new Date())}, so the data below is stale` : "";
  document.body.classList.toggle("silent", silent);
  render(byId("silent"), silent ? [`No response from this member${since}. Retrying every ${URGENT.min_ms / 1000} s.`] : []);
}

/** @param {Snapshot} now */
function showOverview(now) {
  render(byId("problems"), clusterProblems(now));
  render(byId("summary"), view.summary(now));
  render(byId("traffic"), trafficTiles(now));
  render(byId("remarks"), view.remarks(now));
  render(byId("site-links"), linkTable(now));
  render(byId("member-table"), memberTable(now, filter));
  render(byId("in-progress"), view.inProgress(now, metrics.value?.now ?? null));
  render(byId("services-title"), [`Services (${number(services.value ? now.entries.length : now.status.services)})`]);
  render(byId("drains"), drainList(now));
  showFeed("service-list", services, () => serviceList(now, filter));
  showFeed("event-list", events, (value) => eventList(now, value, true));
  render(byId("blocks"), blockList(now, null));
  showFeed("revision-list", revisions, (value) => revisionList(value.revisions, now.label));
  showFeed("rates", metrics, (value) => view.rateTable(value.before, value.now));
  showDrops();
}

/**
 * @param {Snapshot} now
 * @param {string} client
 */
function showClient(now, client) {
  const { address, prefix } = model.searched(client);
  render(byId("client-title"), [`Client ${client.includes("/") ? prefix : address}`]);
  // The member's list shows that the address is valid.
  render(byId("client-controls"), connections.value ? clientControls(now, prefix) : []);
  render(byId("client-time"), asOf(connections));
  showFeed("client-connections", connections, (value) => connectionList(now, "client", value));
  render(byId("client-blocks"), blockList(now, null));
  explain.show(now);
}

/** Unfolds the packet rates when this member begins to drop packets. */
function showDrops() {
  const drops = metrics.value ? view.dropBadge(metrics.value.before, metrics.value.now) : [];
  if (drops.length > 0 && !byId("drop-rate").hasChildNodes()) byId("packets").setAttribute("open", "");
  render(byId("drop-rate"), drops);
}

/**
 * @param {Snapshot} now
 * @param {string} name
 */
function showService(now, name) {
  const service = model.serviceNamed(now, name);
  render(byId("service-title"), [name]);
  showFeed("service-facts", services, () => (service ? serviceFacts(now, service) : [element("p", { class: "notice" }, "This member has no such service.")]));
  byId("service-details").hidden = !service;
  if (!service) return;
  render(byId("service-problems"), serviceProblems(now, service));
  render(byId("backends"), backendList(now, service));
  render(byId("top-time"), asOf(top));
  showFeed("top-clients", top, (value) => topClients(now, name, value));
  render(byId("connections-time"), asOf(connections));
  showFeed("connection-list", connections, (value) => connectionList(now, "service", value));
  render(byId("service-blocks"), blockList(now, name));
  showFeed("service-events", events, (value) => eventList(now, value, false));
}

/**
 * Renders a feed's value, and says if there is none yet or if it could not be updated.
 * @template T
 * @param {string} id
 * @param {Feed<T>} feed
 * @param {(value: T) => Tree[]} draw
 */
function showFeed(id, feed, draw) {
  const { value, error } = feed;
  const failure = value === null ? `Not available: ${error}.` : `Stale, ${asOf(feed).join()}: ${error}.`;
  const notice = error !== "" ? [element("p", { key: "error", class: "notice" }, failure)] : value === null ? [element("p", { class: "none" }, "Loading.")] : [];
  render(byId(id), [...notice, ...(value === null ? [] : draw(value))]);
}

/** @param {{ at: Date | null }} feed */
const asOf = ({ at }) => (at ? [`as of ${timeOfDay(at, new Date())}`] : []);

/**
 * Shows the page of a new fragment, and moves the focus there. Back from a service, that is its row in the list.
 * @param {HashChangeEvent} event
 */
function navigate({ oldURL }) {
  const [left, name] = [serviceOf(new URL(oldURL).hash), serviceOf(location.hash)];
  const client = clientOf(location.hash);
  explain.setClient(client ?? "");
  show();
  if (name !== null || client !== null) {
    scrollTo(0, 0);
    byId(name !== null ? "service-title" : "client-title").focus({ preventScroll: true });
  } else if (left !== null || clientOf(new URL(oldURL).hash) !== null) {
    const section = document.getElementById(location.hash.slice(1));
    const row = left !== null && (section === null || section.id === "services") ? byId("service-list").querySelector(`a[href="${serviceLink(left)}"]`) : null;
    (row instanceof HTMLElement ? row : section ?? byId("problems")).focus();
  }
}

/** @param {Event} event */
const dataOf = ({ target }) => (target instanceof HTMLElement ? target.dataset : {});

byId("filter").addEventListener("submit", (event) => event.preventDefault());
byId("filter").addEventListener("input", () => {
  Object.assign(filter, { words: input("words").value.trim(), problemsOnly: input("only").checked, page: 0 });
  show();
});
byId("member-table").addEventListener("click", (event) => {
  const order = dataOf(event)["order"];
  if (order === undefined || !(order in ORDERS)) return;
  filter.reverse = filter.order === order && !filter.reverse;
  filter.order = /** @type {import('./members.js').Order} */ (order);
  show();
});
byId("service-list").addEventListener("click", (event) => {
  const page = dataOf(event)["page"];
  const order = dataOf(event)["order"];
  if (page === undefined && order === undefined) return;
  if (order !== undefined) filter.serviceReverse = filter.serviceOrder === order && !filter.serviceReverse;
  filter.serviceOrder = order ?? filter.serviceOrder;
  filter.page = Number(page ?? 0);
  show();
});
for (const id of ["event-kinds", "top-grouping", "connection-state", "client-state"]) byId(id).addEventListener("change", show);
byId("top-refresh").addEventListener("click", () => void top.refresh());
for (const id of ["connections-refresh", "client-refresh"]) byId(id).addEventListener("click", () => void connections.refresh());
byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  const entered = input("searched").value.trim();
  input("searched").value = "";
  if (entered === clientOf(location.hash)) void connections.refresh();
  else if (entered !== "") location.hash = clientLink(entered);
});
addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => {
  for (const feed of [cluster, services, metrics, events, revisions, top, connections]) feed.schedule();
  show();
});
dialog.start(snapshot, () => [cluster, services, events].forEach((feed) => void feed.refresh()));
explain.start(snapshot);
explain.setClient(clientOf(location.hash) ?? "");
token.start(() => void cluster.refresh());
cluster.follow(["v1/status", "v1/members", "v1/actions"]);
