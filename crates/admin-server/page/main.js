// Polls the member and renders its status.

import { request } from "./http.js";
import * as dialog from "./dialog.js";
import { revisionList } from "./history.js";
import { memberTable, ORDERS } from "./members.js";
import * as model from "./model.js";
import { serviceList } from "./services.js";
import * as token from "./token.js";
import { trafficTiles } from "./traffic.js";
import { byId, input, render } from "./dom.js";
import { roughDuration, timeOfDay } from "./units.js";
import * as view from "./view.js";

/**
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./members.js').Filter} Filter
 */

/** The minimum polling interval. The member's data changes more often, but faster updates are hard to read. */
const POLL_INTERVAL_MS = 2000;

/** The interval is at least this multiple of the response time, so the page takes at most a tenth of the member's time. */
const BACKOFF_FACTOR = 10;

/** The timeout for a status request. */
const TIMEOUT_MS = 5000;

/** The timeout for an explain request, which queries other members. */
const EXPLAIN_TIMEOUT_MS = 15_000;

/** @type {Snapshot | null} */
let before = null;
/** @type {Snapshot | null} */
let now = null;
/**
 * The time of the last response, or `null` before the first.
 * @type {Date | null}
 */
let answered = null;
/**
 * The catalog's revisions, and the state of the catalog for which they were read.
 * @type {{ state: string, revisions: import('./api').Revision[] }}
 */
let history = { state: "", revisions: [] };
let timer = 0;
let polling = false;

/** @type {Filter} */
const filter = { words: "", problemsOnly: false, order: "id", reverse: false };

/**
 * Returns the body of a successful response.
 * @param {string} path
 */
async function read(path) {
  const { status, text } = await request({ path }, TIMEOUT_MS);
  if (status === 401) throw new token.Unauthorized();
  if (status !== 200) throw new Error(`${path}: status ${status}`);
  return text;
}

/** @returns {Promise<Snapshot>} */
async function readAll() {
  const paths = ["v1/status", "v1/members", "v1/services", "v1/changes", "v1/actions", "metrics"];
  const [status = "", members = "", services = "", changes = "", actions = "", metrics = ""] = await Promise.all(paths.map(read));
  return {
    members: JSON.parse(members),
    services: JSON.parse(services),
    status: JSON.parse(status),
    changes: /** @type {model.Changes} */ (JSON.parse(changes)).changes,
    actions: JSON.parse(actions),
    metrics,
    at: performance.now(),
  };
}

/**
 * Reads the revisions if the catalog has changed, because they may be large. A joining member has none to show.
 * @param {Snapshot} snapshot
 */
async function readHistory({ status: { catalog } }) {
  const state = `${catalog?.etag} ${catalog?.conflicts.length}`;
  if (state === history.state) return;
  const { status, text } = await request({ path: "v1/history" }, TIMEOUT_MS);
  if (status === 200) history = { state, revisions: /** @type {import('./api').History} */ (JSON.parse(text)).revisions };
}

async function poll() {
  clearTimeout(timer);
  if (polling) return;
  polling = true;
  const begun = performance.now();
  let pause = POLL_INTERVAL_MS;
  try {
    const snapshot = await readAll();
    await readHistory(snapshot);
    pause = Math.max(POLL_INTERVAL_MS, BACKOFF_FACTOR * (performance.now() - begun));
    announce(now, snapshot);
    [before, now] = [now, snapshot];
    answered = new Date();
    token.showForm(false);
    show();
    showUnresponsive(false);
  } catch (error) {
    // Keep showing the last known status of a member that does not respond.
    showUnresponsive(!(error instanceof token.Unauthorized));
    if (error instanceof token.Unauthorized) return token.ask();
  } finally {
    polling = false;
  }
  if (!document.hidden) timer = setTimeout(poll, pause);
}

/** @param {boolean} silent */
function showUnresponsive(silent) {
  const since = answered ? ` since ${timeOfDay(answered, new Date())}, so the data below is stale` : "";
  const text = silent ? `No response from this member${since}. Retrying every ${POLL_INTERVAL_MS / 1000} s.` : "";
  document.body.classList.toggle("silent", silent);
  render(byId("silent"), text ? [text] : []);
}

/**
 * Announces the latest warning or error to screen readers.
 * @param {Snapshot | null} earlier
 * @param {Snapshot} snapshot
 */
function announce(earlier, snapshot) {
  const last = earlier?.changes.at(-1)?.number ?? Infinity;
  const latest = snapshot.changes.filter((change) => change.number > last && change.level !== "info").at(-1);
  if (latest) render(byId("announcer"), [latest.text]);
}

function show() {
  if (!now) return;
  const { members, status } = now;
  const summary = view.summary(now);
  render(byId("identity"), [`cluster ${members.cluster}, member ${members.local}, version ${status.version}, ${status.forwarder}, up ${roughDuration(status.uptime_ms)}`]);
  render(byId("updated"), answered ? [`as of ${timeOfDay(answered, answered)}`] : []);
  render(byId("summary"), summary);
  render(byId("traffic"), trafficTiles(now));
  render(byId("read-only"), view.readOnlyNotice(now));
  render(byId("warnings"), view.warnings(now));
  render(byId("member-table"), memberTable(now, filter));
  render(byId("service-list"), serviceList(now, filter));
  render(byId("in-progress"), view.inProgress(now));
  render(byId("change-list"), view.changeList(now));
  render(byId("revision-list"), revisionList(history.revisions, now.actions.taken));
  render(byId("rates"), view.rateTable(before, now));
  render(byId("service"), view.serviceChoice(now));
  showServicePort();
  const alarm = document.querySelector("#summary .bad") ? "(!) " : "";
  document.title = `${alarm}${members.cluster}, member ${members.local} - Phalanx`;
}

/** Shows the explain form's field for the service's port only if the service has several. */
function showServicePort() {
  byId("service-port-field").hidden = !input("service").value.endsWith(":");
}

async function explain() {
  const [protocol = "", vip = ""] = input("service").value.split(" ");
  const destination = vip.endsWith(":") ? vip + input("service-port").value.trim() : vip;
  const query = new URLSearchParams({ src: model.client(input("client").value, input("port").value), dst: destination, protocol });
  let error = "";
  let isClientInvalid = false;
  /** @type {ReturnType<typeof view.explanation>} */
  let shown = { facts: [], holders: [] };
  try {
    const { status, text } = await request({ path: `v1/explain?${query}` }, EXPLAIN_TIMEOUT_MS);
    if (status === 200) {
      shown = view.explanation(JSON.parse(text));
    } else {
      const body = /** @type {model.ErrorBody} */ (JSON.parse(text));
      isClientInvalid = body.parameter === "src";
      // The form has other names for the two parameters.
      error = body.error.replace(/\bsrc\b/, "the client").replace(/\bdst\b/, "the service");
    }
  } catch {
    error = "no response from this member: try again";
  }
  render(byId("explain-error"), error ? [error] : []);
  input("client").setAttribute("aria-invalid", String(isClientInvalid));
  if (error) input("client").focus();
  render(byId("facts"), shown.facts);
  render(byId("holders"), shown.holders);
}

byId("filter").addEventListener("submit", (event) => event.preventDefault());
byId("filter").addEventListener("input", () => {
  filter.words = input("words").value.trim();
  filter.problemsOnly = input("only").checked;
  show();
});
byId("member-table").addEventListener("click", (event) => {
  const order = event.target instanceof HTMLElement ? event.target.dataset["order"] : undefined;
  if (order === undefined || !(order in ORDERS)) return;
  filter.reverse = filter.order === order && !filter.reverse;
  filter.order = /** @type {import('./members.js').Order} */ (order);
  show();
});
byId("service").addEventListener("change", showServicePort);
byId("explain-form").addEventListener("submit", (event) => {
  event.preventDefault();
  void explain();
});
document.addEventListener("visibilitychange", () => {
  if (document.hidden) clearTimeout(timer);
  else void poll();
});
dialog.start(() => now, () => void poll());
token.start(() => void poll());
void poll();
