// The catalog's revisions.

import { element } from "./dom.js";
import { badge } from "./table.js";
import { abbreviate, timeOfDay } from "./units.js";

/** @typedef {import('./api').ServiceChange} ServiceChange */

/** The most changed services that are described for one revision. */
const MAX_SERVICES = 8;

/**
 * Describes changed services, in one sentence each.
 * @param {ServiceChange[]} changes
 */
export function differences(changes) {
  const sentences = changes.slice(0, MAX_SERVICES).map(({ service, kind, fields, backends }) => {
    if (kind !== "updated") return `Service ${service} ${kind}.`;
    const settings = fields.map(({ field, old, new: now }) => `${field} from ${old ?? "default"} to ${now ?? "default"}`);
    return `Service ${service}: ${abbreviate([...settings, ...backends.map(({ backend, kind }) => `backend ${backend} ${kind}`)])}.`;
  });
  return changes.length > MAX_SERVICES ? [...sentences, `${changes.length - MAX_SERVICES} more services.`] : sentences;
}

/**
 * Renders the revisions, newest first. All but the newest can be restored.
 * @param {import('./api').Revision[]} revisions
 * @param {import('./model.js').Label} label
 */
export function revisionList(revisions, label) {
  if (revisions.length === 0) return [element("p", { class: "hint" }, "No service has been applied.")];
  return revisions.map(({ id, at_ms, author, member, overwritten, changes }, index) => {
    const sentences = changes.length > 0 ? differences(changes) : ["The services before the first recorded change."];
    const button = element("button", { type: "button", "data-verb": "rollback", "data-revision": id, "aria-label": `Restore revision ${id}` }, "Restore");
    const origin = element("p", {}, element("code", {}, id), ` ${timeOfDay(new Date(at_ms), new Date())}, ${author} on member ${label(member)} `,
      overwritten && badge({ tone: "warn", text: "overwritten" }));
    const heading = element("div", { class: "controls" }, origin, index > 0 && button);
    return element("div", { key: id, class: "entry" }, heading, ...sentences.map((sentence) => element("p", { class: "hint" }, sentence)));
  });
}
