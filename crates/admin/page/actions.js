// Builds the confirmation text and the request for each action. Does not use the DOM.

import { counted } from "./units.js";

/**
 * @typedef {"drain" | "undrain" | "weight" | "leave"} Verb
 * @typedef {import('./api').Order} Order
 * @typedef {import('./api').LeaveOrder} LeaveOrder
 * @typedef {import('./model.js').Snapshot} Snapshot
 */

/**
 * An action and its target: a member, or a backend of a service.
 * @typedef {{ verb: Verb, member: number } | { verb: Verb, service: string, backend: string }} Target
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

/** @typedef {"weight" | "deadline" | "lasts" | "author"} Field */

/**
 * The form's values. An empty string means no time limit.
 * @typedef {Record<Field, string>} Choice
 */

/**
 * Returns the confirmation for a target, or `null` if the target no longer exists.
 * @param {Snapshot} snapshot
 * @param {Target} target
 * @returns {Confirmation | null}
 */
export function confirmation(snapshot, target) {
  return "member" in target ? confirmMember(snapshot, target.verb, target.member) : confirmBackend(snapshot, target);
}

/**
 * @param {Snapshot} snapshot
 * @param {Verb} verb
 * @param {number} id
 * @returns {Confirmation | null}
 */
function confirmMember({ members, status }, verb, id) {
  const member = members.members.find((member) => member.id === id);
  if (!member) return null;
  const { weight } = member;
  const name = `member ${id}`;
  const usage = status.members.find((member) => member.id === id)?.usage;
  const connections = usage ? counted(usage.active, "connection") : "connections";
  switch (verb) {
    case "drain":
      return {
        title: `Drain ${name}?`, button: "Drain", fields: ["lasts", "author"], weight,
        effects: [`The other members take over its ${connections}.`, "It still accepts packets, and hands them off to the other members."],
      };
    case "undrain":
      return { title: `Undrain ${name}?`, button: "Undrain", fields: ["author"], weight, effects: [undrainEffect(member.overridden)] };
    case "weight":
      return {
        title: `Weight of ${name}`, button: "Set weight", fields: ["weight", "lasts", "author"], weight,
        effects: ["Its share of connections is proportional to its weight. Connections that move to another member stay open."],
      };
    case "leave":
      return {
        title: `Remove ${name} from the cluster?`, button: "Leave", fields: [], weight,
        effects: [
          `It transfers its ${connections} to the other members, leaves the cluster and exits. This page then stops updating.`,
          "Remove it from the router's next hops first, unless it withdraws its own routes.",
        ],
      };
  }
}

/**
 * @param {Snapshot} snapshot
 * @param {{ verb: Verb, service: string, backend: string }} target
 * @returns {Confirmation | null}
 */
function confirmBackend({ services }, { verb, service, backend }) {
  const found = services.services.find(({ name }) => name === service);
  const status = found?.backends.find(({ address }) => address === backend);
  if (!found || !status) return null;
  const { weight } = status;
  const name = `${backend} of ${service}`;
  switch (verb) {
    case "drain":
      return {
        title: `Drain ${name}?`, button: "Drain", fields: ["deadline", "lasts", "author"], weight,
        effects: ["All members stop sending it new connections.", ...(status.usage ? [`It has ${counted(status.usage.active, "active connection")}.`] : [])],
      };
    case "undrain":
      return { title: `Undrain ${name}?`, button: "Undrain", fields: ["author"], weight, effects: [undrainEffect(status.overridden)] };
    case "weight":
    case "leave":
      return {
        title: `Weight of ${name}`, button: "Set weight", fields: ["weight", "lasts", "author"], weight,
        effects: ["Its share of new connections is proportional to its weight, on all members. Existing connections are not affected."],
      };
  }
}

/** @param {import('./model.js').Override | null} override */
function undrainEffect(override) {
  const configured = override !== null && override.file !== null ? ` (on this member: ${override.file})` : "";
  return `The override is cleared, and each member uses its configuration file again${configured}.`;
}

/**
 * Returns the API request for an action.
 * @param {Target} target
 * @param {Choice} choice
 * @param {boolean} force proceed even if the action is unsafe
 * @returns {{ path: string, order: Order | LeaveOrder }}
 */
export function request(target, choice, force) {
  const path = `v1/${target.verb}`;
  if (target.verb === "leave") return { path, order: { wait: true, force } };
  /** @type {Order} */
  const order = { force, author: choice.author.trim() };
  if ("member" in target) order.member = target.member;
  else Object.assign(order, { service: target.service, backend: target.backend });
  if (target.verb === "weight") order.weight = Number(choice.weight);
  if (target.verb === "drain" && !("member" in target) && choice.deadline) order.deadline_ms = Number(choice.deadline);
  if (target.verb !== "undrain" && choice.lasts) order.for_ms = Number(choice.lasts);
  return { path, order };
}

/**
 * Removes an error's last clause if it suggests the CLI's `--force`, and reports whether the action can be forced.
 * @param {string} error
 */
export function refusal(error) {
  const message = error.replace(/[;:,][^;:,]*--force\b[^;:,]*$/, "");
  return { message, forcible: message !== error };
}
