// Builds the confirmation text and the request for each action. Does not use the DOM.

import { differences } from "./history.js";
import { backendKey, serviceNamed } from "./model.js";
import { counted } from "./units.js";

/**
 * @typedef {"drain" | "undrain" | "weight" | "leave" | "add" | "remove" | "rebalance"} Verb
 * @typedef {import('./api').Order} Order
 * @typedef {import('./api').LeaveOrder} LeaveOrder
 * @typedef {import('./model.js').Snapshot} Snapshot
 * @typedef {import('./http.js').Call} Call
 * @typedef {(call: Call) => Promise<{ status: number, etag: string, text: string }>} Send
 */

/**
 * An action and its target: a member, a backend of a service, a prefix or a revision. The backend to add is entered in the form instead.
 * @typedef {{ verb: Verb, member: number } | { verb: Verb, service: string, backend: string } | Block | Rollback} Target
 */

/**
 * Without a service, the block is that of all services.
 * @typedef {{ verb: "block" | "unblock", prefix: string, service: string | undefined }} Block
 */

/**
 * `previewed` is the `ETag` of the catalog whose difference the operator has seen.
 * @typedef {{ verb: "rollback", revision: string, previewed?: string }} Rollback
 */

/**
 * The content of the dialog.
 * @typedef {object} Confirmation
 * @property {string} title
 * @property {string[]} effects the action's effects, one sentence each
 * @property {string} button the label of the submit button
 * @property {Field[]} fields the form fields to show
 * @property {number} weight the current weight
 */

/** @typedef {"address" | "weight" | "deadline" | "scope" | "lasts" | "author"} Field */

/**
 * The form's values. An empty string means no time limit. The `scope` of a block is `all`, or else its service.
 * @typedef {Record<Exclude<Field, "scope">, string> & { scope?: string }} Choice
 */

/**
 * The result of an action. `stage` is the dialog's next stage.
 * @typedef {{ stage: "confirm" | "refused" | "done", tone: string, sentences: string[] }} Outcome
 */

/** The weight of a backend whose definition has none. */
const DEFAULT_WEIGHT = 100;

const ENDS_DRAIN = "It is drained. A weight above 0 ends the drain.";

/**
 * Returns the confirmation for a target, or `null` if the target no longer exists.
 * @param {Snapshot} snapshot
 * @param {Target} target
 * @returns {Confirmation | null}
 */
export function confirmation(snapshot, target) {
  if ("revision" in target) {
    const effects = ["All applied services become what they were after this revision. That is a new revision, so it can be undone too."];
    return { title: `Restore revision ${target.revision}?`, button: "Restore", fields: ["author"], weight: 0, effects };
  }
  if ("prefix" in target) return confirmBlock(target);
  return "member" in target ? confirmMember(snapshot, target.verb, target.member) : confirmBackend(snapshot, target);
}

/**
 * @param {Block} target
 * @returns {Confirmation}
 */
function confirmBlock({ verb, prefix, service }) {
  if (verb === "block") {
    const effects = [`All members drop its packets${service === undefined ? " to all services" : ""}, also those of its open connections.`];
    return { title: `Block ${prefix}?`, button: "Block", fields: [...(service === undefined ? [] : /** @type {const} */ (["scope"])), "lasts", "author"], weight: 0, effects };
  }
  const effects = [`It can connect to ${service ?? "all services"} again, unless another block or a service's settings refuse it.`];
  return { title: `Unblock ${prefix}?`, button: "Unblock", fields: ["author"], weight: 0, effects };
}

/**
 * @param {Snapshot} snapshot
 * @param {Verb} verb
 * @param {number} id
 * @returns {Confirmation | null}
 */
function confirmMember({ members, status, services, label }, verb, id) {
  const member = members.members.find((member) => member.id === id);
  if (!member) return null;
  const { weight } = member;
  const name = `member ${label(id)}`;
  const usage = status.members.find((member) => member.id === id)?.usage;
  const connections = usage ? counted(usage.active, "connection") : "connections";
  switch (verb) {
    case "drain":
      return {
        title: `Drain ${name}?`, button: "Drain", fields: ["lasts", "author"], weight,
        effects: [`The other members take over its ${connections}.`, "It still accepts packets, and hands them off to the other members.",
          ...(services.some((service) => service.backends.some((backend) => backend.member === id))
            ? ["Its VIPs move, and its own server gets no new connections. The open ones continue."] : [])],
      };
    case "undrain":
      return { title: `Undrain ${name}?`, button: "Undrain", fields: ["author"], weight, effects: [undrainEffect(member.overridden)] };
    case "weight":
      return {
        title: `Weight of ${name}`, button: "Set weight", fields: ["weight", "lasts", "author"], weight,
        effects: ["Its share of connections is proportional to its weight. Connections that move to another member stay open.",
          ...(weight === 0 && member.overridden ? [ENDS_DRAIN] : [])],
      };
    case "leave":
      return {
        title: `Remove ${name} from the cluster?`, button: "Leave", fields: [], weight,
        effects: [
          `It transfers its ${connections} to the other members, leaves the cluster and exits. This page then stops updating.`,
          "Remove it from the router's next hops first, unless it withdraws its own routes.",
        ],
      };
    case "add":
    case "remove":
    case "rebalance":
      return null;
  }
}

/**
 * @param {Snapshot} snapshot
 * @param {{ verb: Verb, service: string, backend: string }} target
 * @returns {Confirmation | null}
 */
function confirmBackend(snapshot, { verb, service, backend }) {
  const found = serviceNamed(snapshot, service);
  if (found && verb === "add") {
    return {
      title: `Add a backend to ${service}`, button: "Add", fields: ["address", "weight", "author"], weight: DEFAULT_WEIGHT,
      effects: ["All members give it a share of the new connections. Existing connections are not affected."],
    };
  }
  if (found && verb === "rebalance") {
    const effect = found.protocol === "tcp" ? "Members reset just enough connections for the backends to be even. Their clients must reconnect."
      : "Members move the flows that are not on their hashed backend.";
    return { title: `Rebalance ${service}?`, button: "Rebalance", fields: ["author"], weight: 0, effects: [effect] };
  }
  const status = found?.backends.find((one) => backendKey(one) === backend);
  if (!found || !status) return null;
  const { weight } = status;
  const name = `${status.name ?? backend} of ${service}`;
  const connections = status.usage ? [`It has ${counted(status.usage.active, "active connection")}.`] : [];
  switch (verb) {
    case "drain":
      return {
        title: `Drain ${name}?`, button: "Drain", fields: ["deadline", "lasts", "author"], weight,
        effects: [`All members stop sending it new connections${found.affinity_timeout_ms === undefined ? "" : ", except those of its clients within affinity_timeout"}.`, ...connections],
      };
    case "remove":
      return {
        title: `Remove ${name}?`, button: "Remove", fields: ["author"], weight,
        effects: ["It is removed from the service on all members. Its existing connections continue until they close.", ...connections],
      };
    case "undrain":
      return { title: `Undrain ${name}?`, button: "Undrain", fields: ["author"], weight, effects: [undrainEffect(status.overridden)] };
    case "add":
    case "leave":
    case "rebalance":
      return null;
    case "weight":
      return {
        title: `Weight of ${name}`, button: "Set weight", fields: ["weight", "lasts", "author"], weight,
        effects: ["Its share of new connections is proportional to its weight, on all members. Existing connections are not affected.",
          ...(status.drain ? [ENDS_DRAIN] : [])],
      };
  }
}

/** @param {import('./model.js').Override | null} override */
function undrainEffect(override) {
  const configured = override !== null && override.file !== null ? ` (on this member: ${override.file})` : "";
  return `The override is cleared, and each member uses the configured value again${configured}.`;
}

/**
 * Returns the API request for an action.
 * @param {Target} target
 * @param {Choice} choice
 * @param {boolean} force proceed even if the action is unsafe
 * @returns {Call}
 */
export function request(target, choice, force) {
  if ("revision" in target) {
    const query = new URLSearchParams({ force: String(force), author: choice.author.trim() });
    return { method: "POST", path: `v1/history/${encodeURIComponent(target.revision)}/rollback?${query}`, ifMatch: target.previewed ?? "" };
  }
  if ("prefix" in target) {
    /** @type {import('./api').BlockOrder} */
    const order = { prefix: target.prefix, force, author: choice.author.trim() };
    if (target.service !== undefined && choice.scope !== "all") order.service = target.service;
    if (target.verb === "block" && choice.lasts) order.for_ms = Number(choice.lasts);
    return { method: "POST", path: `v1/${target.verb}`, body: order };
  }
  if ("service" in target && (target.verb === "add" || target.verb === "remove")) {
    const backend = target.verb === "add" ? choice.address.trim() : target.backend;
    const query = new URLSearchParams({ force: String(force), author: choice.author.trim() });
    const path = `v1/services/${encodeURIComponent(target.service)}/backends/${encodeURIComponent(backend)}?${query}`;
    return target.verb === "add" ? { method: "PUT", path, body: { weight: Number(choice.weight) } } : { method: "DELETE", path };
  }
  const path = `v1/${target.verb}`;
  if ("service" in target && target.verb === "rebalance") return { method: "POST", path, body: { service: target.service, author: choice.author.trim() } };
  if (target.verb === "leave") return { method: "POST", path, body: /** @type {LeaveOrder} */ ({ wait: true, force }) };
  /** @type {Order} */
  const order = { force, author: choice.author.trim() };
  if ("member" in target) order.member = target.member;
  else Object.assign(order, { service: target.service, backend: target.backend });
  if (target.verb === "weight") order.weight = Number(choice.weight);
  if (target.verb === "drain" && !("member" in target) && choice.deadline) order.deadline_ms = Number(choice.deadline);
  if (target.verb !== "undrain" && choice.lasts) order.for_ms = Number(choice.lasts);
  return { method: "POST", path, body: order };
}

/**
 * Performs an action, and describes its result.
 * @param {Call} call a result of `request`
 * @param {Send} send
 * @returns {Promise<Outcome>}
 */
export async function perform(call, send) {
  if (call.method !== "PUT") return outcome(await send(call), call.path.startsWith("v1/history/"));
  // A PUT would replace all settings of an existing backend, so a dry run first checks that it adds one.
  const trial = await send({ ...call, path: `${call.path}&dry_run=true` });
  if (trial.status !== 200) return outcome(trial);
  /** @type {import('./api').EditResult} */
  const { changes } = JSON.parse(trial.text);
  if (!changes.some(({ backends }) => backends.some(({ kind }) => kind === "added"))) {
    return { stage: "confirm", tone: "bad", sentences: ["The service already has this backend. Nothing was changed."] };
  }
  return outcome(await send({ ...call, ifMatch: trial.etag }));
}

/**
 * Describes what a rollback would change, by a dry run, and returns the `ETag` of the catalog for which that holds.
 * @param {Call} call a result of `request`
 * @param {Send} send
 */
export async function preview(call, send) {
  const trial = await send({ ...call, ifMatch: "", path: `${call.path}&dry_run=true` });
  return { sentences: outcome(trial, true).sentences, etag: trial.etag };
}

/**
 * Describes what a rebalance would do, by a dry run.
 * @param {string} service
 * @param {Send} send
 */
export async function previewRebalance(service, send) {
  const { sentences } = outcome(await send({ method: "POST", path: "v1/rebalance", body: { service, dry_run: true } }));
  return sentences.map((sentence) => `Dry run: ${sentence}.`);
}

/**
 * @param {{ status: number, text: string }} response
 * @param {boolean} [isRollback] the request may have changed more than one backend
 * @returns {Outcome}
 */
function outcome({ status, text }, isRollback = false) {
  if (status === 401) return { stage: "done", tone: "bad", sentences: ["This member no longer accepts the token, so nothing was changed. Sign in again."] };
  if (status !== 200) {
    /** @type {import('./api').ErrorBody & { errors?: import('./api').FieldError[] }} */
    const { error, errors, forcible } = JSON.parse(text);
    if (errors) return { stage: "confirm", tone: "bad", sentences: errors.map(({ field, message }) => (field ? `${field}: ${message}` : message)) };
    return { stage: forcible ? "refused" : "confirm", tone: "bad", sentences: [forcible ?? error] };
  }
  /** @type {import('./api').Done | import('./api').EditResult} */
  const result = JSON.parse(text);
  if ("done" in result) {
    return { stage: "done", tone: result.warnings.length > 0 || (result.broken ?? 0) > 0 ? "warn" : "good", sentences: [result.done, ...result.warnings] };
  }
  const ofRollback = () => (result.changed ? differences(result.changes) : ["The services are as they were at this revision."]);
  const changes = isRollback ? ofRollback() : result.changes.flatMap(({ service, backends }) => backends.map(({ backend, kind }) => `Backend ${backend} of ${service} was ${kind}.`));
  const problems = [...result.lagging.map(({ reason }) => reason), ...result.warnings];
  return { stage: "done", tone: problems.length > 0 ? "warn" : "good", sentences: [...changes, ...problems] };
}
