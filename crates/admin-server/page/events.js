// Renders the cluster's events, or those of one service.

import { element } from "./dom.js";
import { linkTo, memberList } from "./table.js";
import { counted, timeOfDay } from "./units.js";

/**
 * @typedef {import('./api').Event} Event
 * @typedef {import('./model.js').Snapshot} Snapshot
 */

/** @type {Partial<Record<Event["kind"], string>>} */
const INCIDENTS = { failover: "Failover", leave: "Leave", partition: "Partition" };

/** A problem and a summary follow a change of a backend's health within this time. */
const FOLLOWS_WITHIN_MS = 10_000;

/**
 * Renders events, newest first.
 * @param {Snapshot} snapshot
 * @param {import('./api').Events} answer
 * @param {boolean} hasLinks whether to link to the events' services
 */
export function eventList(snapshot, { events, missing }, hasLinks) {
  const gap = missing.length > 0 ? [element("p", { class: "notice" }, `The events of ${memberList(snapshot, missing)} are missing.`)] : [];
  if (events.length === 0) return [...gap, element("p", { class: "none" }, "No events.")];
  const items = events.filter((event, at) => !isRepeated(events, at) && !isExplained(events, event)).reverse().map((event) => {
    const link = hasLinks && event.subject.service !== undefined && linkTo(event.subject.service);
    return element(
      "li",
      { key: `${event.at_ms} ${event.text}`, class: event.level },
      element("p", { class: "hint" }, element("time", { datetime: new Date(event.at_ms).toISOString() }, timeOfDay(new Date(event.at_ms), new Date())),
        link && ", ", link, event.seen_by.length > 0 && `, ${memberList(snapshot, event.seen_by)}`),
      event.level !== "info" && element("span", { class: "visually-hidden" }, `${event.level}: `),
      headline(event),
      element("p", {}, event.text),
    );
  });
  return [...gap, element("ol", {}, ...items)];
}

/**
 * Renders the outcome of an incident.
 * @param {Event} event
 */
function headline({ kind, summary }) {
  const title = INCIDENTS[kind];
  if (title === undefined || summary === undefined) return null;
  const { continued, may_have_broken: broken, missing = [] } = summary;
  const outcome = continued === undefined || broken === undefined ? ""
    : `: ${counted(continued, "connection")} continued, ${counted(broken, "may have broken", "may have broken")}${missing.length > 0 ? " (incomplete)" : ""}`;
  return element("p", {}, element("strong", {}, title + outcome));
}

/**
 * Returns true if the list has the cut between sites that caused an event. `phalanx events` has the same rule.
 * @param {Event[]} events
 * @param {Event} event
 */
function isExplained(events, { unreachable_site: site }) {
  return site !== undefined && events.some(({ subject }) => subject.site === site);
}

/**
 * Returns true if another event says more about the same change of a backend's health. `phalanx events` has the same rule.
 * @param {Event[]} events sorted by time
 * @param {number} at
 */
function isRepeated(events, at) {
  const event = events[at];
  if (event === undefined || detail(event) === 0) return false;
  return [events.slice(0, at).reverse(), events.slice(at + 1)].some((others) => {
    for (const other of others) {
      if (Math.abs(other.at_ms - event.at_ms) > FOLLOWS_WITHIN_MS) break;
      if (detail(other) === 0 || JSON.stringify(other.subject) !== JSON.stringify(event.subject)) continue;
      if ((other.level === "info") !== (event.level === "info")) break;
      if (detail(other) > detail(event)) return true;
    }
    return false;
  });
}

/**
 * Ranks the events of a backend's health by how much they say. Returns 0 for all others.
 * @param {Event} event
 */
function detail({ kind, code, summary }) {
  if (kind === "backend") return summary === undefined ? 2 : 3;
  return code === "backend_unhealthy" ? 1 : 0;
}
