// The dialog that confirms an action, sends it and shows the result.

import { request } from "./http.js";
import * as actions from "./actions.js";
import { byId, input, render, element } from "./dom.js";

/**
 * @typedef {import('./actions.js').Target} Target
 * @typedef {import('./actions.js').Field} Field
 */

/** The timeout for an action, which includes notifying all members. */
const TIMEOUT_MS = 15_000;

/** The timeout for a leave, which may have to transfer millions of connections. */
const LEAVE_TIMEOUT_MS = 3_600_000;

/** @type {Field[]} */
const FIELDS = ["address", "weight", "deadline", "scope", "lasts", "author"];

/** The duration of a block that the dialog suggests, because addresses pass to other clients. */
const BLOCK_MS = "3600000";

/** The `localStorage` key of the operator's name. */
const AUTHOR_KEY = "phalanx-author";

/**
 * Stores the operator's name, if given, and returns it. Without `localStorage` the operator enters it each time.
 * @param {string} [name]
 */
function author(name) {
  try {
    if (name !== undefined) localStorage.setItem(AUTHOR_KEY, name);
    return localStorage.getItem(AUTHOR_KEY) ?? "";
  } catch {
    return name ?? "";
  }
}

/** @type {Target | null} */
let target = null;

const dialog = () => /** @type {HTMLDialogElement} */ (byId("dialog"));

/** The local port to suggest for the SSH tunnel. The default admin port may be in use for this page. */
const TUNNEL = 7981;

/**
 * Explains how to reach the actions.
 * @param {import('./model.js').Snapshot} snapshot
 */
export function readOnlyNotice({ actions: { token, socket }, members }) {
  if (token !== undefined) return [`The token ${token} is read-only. To make changes, reload the page and enter a read-write token.`];
  if (socket === null) return ["This member has no admin socket for actions; see its log for the cause."];
  const host = members.members.find((member) => member.id === members.local)?.address ?? "HOST";
  return ["To make changes, run ", element("code", {}, `ssh -L ${TUNNEL}:${socket} root@${host}`), `, then open localhost:${TUNNEL}.`];
}

/** @param {import('./model.js').Snapshot} snapshot */
function openReadOnly(snapshot) {
  target = null;
  render(byId("dialog-title"), ["This page is read-only"]);
  byId("outcome").className = "";
  render(byId("outcome"), [element("p", {}, ...readOnlyNotice(snapshot))]);
  stage("done");
  dialog().showModal();
}

/**
 * Opens the dialog for a target, unless the target no longer exists.
 * @param {import('./model.js').Snapshot} snapshot
 * @param {Target} about
 */
export function open(snapshot, about) {
  const confirmation = actions.confirmation(snapshot, about);
  if (confirmation === null) return;
  target = about;
  render(byId("dialog-title"), [confirmation.title]);
  render(byId("effects"), confirmation.effects.map((sentence) => element("p", {}, sentence)));
  render(byId("outcome"), []);
  render(byId("do"), [confirmation.button]);
  for (const field of FIELDS) {
    byId(`${field}-field`).hidden = !confirmation.fields.includes(field);
    input(field).disabled = !confirmation.fields.includes(field);
  }
  input("weight").value = String(confirmation.weight);
  input("address").value = "";
  input("deadline").value = "";
  input("scope").value = "";
  input("lasts").value = about.verb === "block" ? BLOCK_MS : "";
  input("author").value = author();
  stage("confirm");
  dialog().showModal();
  // Focus Cancel, so that an accidental Enter does not stop a member or remove a backend.
  if (about.verb === "leave" || about.verb === "remove" || about.verb === "rollback" || about.verb === "rebalance") byId("close").focus();
  if ("revision" in about) void showPreview(about, confirmation.effects);
  if ("backend" in about && about.verb === "rebalance") void showRebalance(about, confirmation.effects);
}

/**
 * Adds the number of connections that a rebalance would end to its effects.
 * @param {Target & { service: string }} about
 * @param {string[]} effects
 */
async function showRebalance(about, effects) {
  const sentences = await actions.previewRebalance(about.service, (each) => request(each, TIMEOUT_MS)).catch(() => []);
  if (target === about) render(byId("effects"), [...effects, ...sentences].map((sentence) => element("p", {}, sentence)));
}

/**
 * Adds the difference that a rollback would make to its effects.
 * @param {actions.Rollback} about
 * @param {string[]} effects
 */
async function showPreview(about, effects) {
  const call = actions.request(about, { address: "", weight: "", deadline: "", lasts: "", author: "" }, true);
  const silent = { sentences: ["The member did not say what would change."], etag: "" };
  const { sentences, etag } = await actions.preview(call, (each) => request(each, TIMEOUT_MS)).catch(() => silent);
  about.previewed = etag;
  if (target === about) render(byId("effects"), [...effects, ...sentences].map((sentence) => element("p", {}, sentence)));
}

/**
 * Shows the controls that apply in this stage of the dialog.
 * @param {"confirm" | "pending" | "refused" | "done"} now
 */
function stage(now) {
  byId("effects").hidden = now === "done";
  byId("choices").hidden = now === "done";
  input("do").hidden = now === "done";
  input("do").disabled = now === "pending";
  input("force").hidden = now !== "refused";
  render(byId("close"), [now === "done" || now === "pending" ? "Close" : "Cancel"]);
}

/**
 * Sends the action with the values in the form.
 * @param {boolean} force
 */
async function send(force) {
  const sent = target;
  if (sent === null) return;
  /** @param {Field} field */
  const chosen = (field) => input(field).value;
  const choice = { address: chosen("address"), weight: chosen("weight"), deadline: chosen("deadline"), scope: chosen("scope"), lasts: chosen("lasts"), author: chosen("author") };
  if (!input("author").disabled) author(choice.author);
  const call = actions.request(sent, choice, force);
  stage("pending");
  showOutcome("", [sent.verb === "leave" ? "Transferring connections. The member continues to leave if you close this dialog." : "Notifying the other members..."]);
  const outcome = await submit(call, sent.verb === "leave" ? LEAVE_TIMEOUT_MS : TIMEOUT_MS);
  // The operator may have closed the dialog or opened another one in the meantime.
  if (target !== sent || !dialog().open) return;
  stage(outcome.stage);
  showOutcome(outcome.tone, outcome.sentences);
  if (outcome.stage === "done") byId("close").focus();
}

/**
 * @param {import('./http.js').Call} call
 * @param {number} timeout_ms
 * @returns {Promise<actions.Outcome>}
 */
async function submit(call, timeout_ms) {
  try {
    return await actions.perform(call, (each) => request(each, timeout_ms));
  } catch {
    return { stage: "confirm", tone: "bad", sentences: ["The member did not respond. Check the events or the member's log to see whether the action was applied."] };
  }
}

/**
 * @param {string} tone
 * @param {string[]} sentences
 */
function showOutcome(tone, sentences) {
  byId("outcome").className = tone;
  render(byId("outcome"), sentences.map((sentence) => element("p", {}, sentence)));
}

/**
 * Connects the page's action buttons to the dialog.
 * @param {() => import('./model.js').Snapshot | null} snapshot returns the latest snapshot
 * @param {() => void} changed called after an action
 */
export function start(snapshot, changed) {
  byId("main").addEventListener("click", (event) => {
    const now = snapshot();
    const data = event.target instanceof HTMLElement ? event.target.dataset : {};
    const verb = /** @type {actions.Verb | undefined} */ (data["verb"]);
    if (verb === undefined || now === null) return;
    if (!now.actions.taken) return openReadOnly(now);
    if (data["revision"] !== undefined) return open(now, { verb: "rollback", revision: data["revision"] });
    if (data["prefix"] !== undefined) return open(now, { verb: data["verb"] === "block" ? "block" : "unblock", prefix: data["prefix"], service: data["service"] });
    const { member, service = "", backend = "" } = /** @type {Record<string, string | undefined>} */ (data);
    open(now, member === undefined ? { verb, service, backend } : { verb, member: Number(member) });
  });
  byId("order").addEventListener("submit", (event) => {
    event.preventDefault();
    void send(false).then(changed);
  });
  byId("force").addEventListener("click", () => void send(true).then(changed));
  byId("close").addEventListener("click", () => dialog().close());
}
