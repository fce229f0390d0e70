// Components that the member table and the backend tables share.

import { overridden } from "./model.js";
import { element } from "./dom.js";
import { timeOfDay, number } from "./units.js";

/**
 * @typedef {import('./dom.js').Tree} Tree
 * @typedef {import('./model.js').Tone} Tone
 * @typedef {import('./actions.js').Verb} Verb
 */

/**
 * Returns the class that keeps an IPv4 or short IPv6 address on one line.
 * @param {string} address
 */
export const nowrapClass = (address) => (address.length <= "255.255.255.255".length ? "nowrap" : "");

/** The maximum number of names in an abbreviated list. */
const MAX_NAMED = 3;

/**
 * Lists the first few names, and counts the rest.
 * @param {string[]} names
 */
export function abbreviate(names) {
  const more = names.length - MAX_NAMED;
  return names.slice(0, MAX_NAMED).join(", ") + (more > 0 ? `, and ${more} more` : "");
}

/** @param {Tone} tone */
export const hasProblem = (tone) => tone === "bad" || tone === "warn";

/** @param {{ tone: Tone, text: string }} state */
export const badge = ({ tone, text }) => element("span", { class: `state ${tone}` }, text);

/**
 * Renders a numeric cell. On narrow screens it is labelled with its column name.
 * @param {string} name
 * @param {number | null} value
 */
export const cell = (name, value) => element("td", { class: "number", "data-name": name }, value === null ? "-" : number(value));

/**
 * Renders a full-width row of notes, such as an override, below the row that they refer to.
 * @param {string} key
 * @param {number} columns
 * @param {import('./model.js').Override | null} override
 * @param {string} [more]
 * @param {import('./api').ServiceSource} [source] where the overridden value is defined
 * @returns {Tree[]}
 */
export function notes(key, columns, override, more = "", source = "file") {
  const text = override === null ? "" : overridden(override, timeOfDay(new Date(override.at_ms), new Date()), source);
  if (text === "" && more === "") return [];
  const lines = [more !== "" && element("p", {}, more), text !== "" && element("p", { class: "override" }, text)];
  return [element("tr", { key: `${key} notes`, class: "note" }, element("td", { colspan: String(columns) }, ...lines))];
}

/**
 * Renders the action buttons for a member or a backend.
 * @param {string} name the target's name, for screen readers
 * @param {Record<string, string>} target data attributes that identify the target to the dialog
 * @param {Verb[]} verbs
 */
export function controls(name, target, verbs) {
  return element("td", { class: "controls" }, ...verbs.map((verb) => actionButton(name, target, verb)));
}

/**
 * Renders a button that opens the dialog. It has no key, so that keyboard focus stays in place when Drain turns into Undrain.
 * @param {string} name
 * @param {Record<string, string>} target
 * @param {Verb} verb
 */
export function actionButton(name, target, verb) {
  return element("button", { type: "button", "data-verb": verb, "aria-label": `${TITLES[verb]} ${name}`, ...target }, TITLES[verb]);
}

/** @type {Record<Verb, string>} */
export const TITLES = { drain: "Drain", undrain: "Undrain", weight: "Weight", leave: "Leave", add: "Add backend", remove: "Remove" };

/**
 * Returns the actions that apply to a member or backend in its current state.
 * @param {{ weight: number, drain?: boolean, overridden: import('./model.js').Override | null }} subject
 * @returns {Verb[]}
 */
export function verbs({ weight, drain = false, overridden }) {
  const isDrained = drain || weight === 0;
  return [...(isDrained ? [] : [/** @type {const} */ ("drain")]), ...(overridden ? [/** @type {const} */ ("undrain")] : []), "weight"];
}
