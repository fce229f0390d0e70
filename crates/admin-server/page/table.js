// Components that the tables and lists share.

import { element } from "./dom.js";
import { clientLink, serviceLink } from "./route.js";
import { abbreviate, number, short } from "./units.js";

/**
 * @typedef {import('./model.js').Tone} Tone
 * @typedef {import('./actions.js').Verb} Verb
 * @typedef {import('./actions.js').Block["verb"]} BlockVerb
 */

/**
 * Names some members.
 * @param {import('./model.js').Snapshot} snapshot
 * @param {number[]} ids
 */
export const memberList = ({ label }, ids) => `${ids.length === 1 ? "member" : "members"} ${abbreviate(ids.map(label))}`;

/** @param {{ tone: Tone, text: string }} state */
export const badge = ({ tone, text }) => element("span", { class: `state ${tone}` }, text);

/**
 * Renders a link to a service's page.
 * @param {string} service
 */
export const linkTo = (service) => element("a", { href: serviceLink(service) }, service);

/**
 * Renders a link to a client's page.
 * @param {string} client
 */
export const linkToClient = (client) => element("a", { href: clientLink(client) }, client);

/**
 * Renders the cells of a table's head.
 * @param {string[]} texts the titles of the first columns
 * @param {string[]} figures the titles of the numeric columns, which follow
 * @param {boolean} [hasActions] whether the last column has buttons
 */
export function heads(texts, figures, hasActions = false) {
  return [
    ...texts.map((title) => element("th", { scope: "col" }, title)),
    ...figures.map((title) => element("th", { scope: "col", class: "number" }, title)),
    ...(hasActions ? [element("th", { scope: "col" }, element("span", { class: "visually-hidden" }, "Actions"))] : []),
  ];
}

/**
 * Renders a numeric cell. On narrow screens it is labelled with its column name.
 * @param {string} name
 * @param {number | null | undefined} value
 */
export const cell = (name, value) => element("td", { class: "number", "data-name": name }, typeof value === "number" ? number(value) : "-");

/**
 * Renders how much of a capacity is in use, with a bar.
 * @param {string} name
 * @param {import('./api').Occupancy | undefined} occupancy
 */
export function occupancyCell(name, occupancy) {
  if (occupancy === undefined) return cell(name, undefined);
  const { used, max } = occupancy;
  return element("td", { class: "number share", "data-name": name, "--share": Math.min(1, used / max).toFixed(4), title: `${number(used)} of ${number(max)}` },
    `${short(used).join("")} of ${short(max).join("")}`);
}

/**
 * Renders a rate in short form.
 * @param {string} name
 * @param {number | undefined} value
 */
export function rateCell(name, value) {
  const [digits, letter] = value === undefined ? ["-", ""] : short(value);
  return element("td", { class: "number rate", "data-name": name }, digits, element("span", { class: "letter" }, letter));
}

/**
 * Renders a full-width row of notes below the row that they refer to. Either text may be empty.
 * @param {string} key
 * @param {number} columns
 * @param {string} remark
 * @param {string} override
 */
export function notes(key, columns, remark, override) {
  if (remark === "" && override === "") return [];
  const lines = [remark !== "" && element("p", {}, remark), override !== "" && element("p", { class: "override" }, override)];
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
 * @param {Verb | BlockVerb} verb
 */
export function actionButton(name, target, verb) {
  return element("button", { type: "button", "data-verb": verb, "aria-label": `${TITLES[verb]} ${name}`, ...target }, TITLES[verb]);
}

/** @type {Record<Verb | BlockVerb, string>} */
const TITLES = { drain: "Drain", undrain: "Undrain", weight: "Weight", leave: "Leave", add: "Add backend", remove: "Remove", rebalance: "Rebalance", block: "Block", unblock: "Unblock" };

/**
 * Returns the actions that apply to a member or backend in its current state.
 * @param {{ weight: number, drain?: boolean, overridden: import('./model.js').Override | null }} subject
 * @returns {Verb[]}
 */
export function verbs({ weight, drain = false, overridden }) {
  const isDrained = drain || weight === 0;
  return [...(isDrained ? [] : [/** @type {const} */ ("drain")]), ...(overridden ? [/** @type {const} */ ("undrain")] : []), "weight"];
}
