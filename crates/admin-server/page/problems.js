// Renders the cluster's problems, or those of one service.

import { element } from "./dom.js";
import * as model from "./model.js";
import { badge, linkTo, memberList } from "./table.js";
import { counted, roughDuration, timeOfDay } from "./units.js";

/**
 * @typedef {import('./api').ClusterProblem} Problem
 * @typedef {import('./model.js').Snapshot} Snapshot
 */

/** Of the problems with one code, this many are shown at once, and the rest up to the second limit are collapsed. */
const [SHOWN, LISTED] = [3, 100];

/** The most problems with one code that a member reports. */
const REPORTED = 100;

/**
 * Sums the problems up. It says "No problems" only if every member has just reported none.
 * @param {Snapshot} snapshot
 * @returns {{ tone: model.Tone, text: string }}
 */
export function verdict(snapshot) {
  const { problems, isStale } = snapshot;
  if (problems.length > 0) return count(problems, isStale ? " at the last response" : "");
  if (isStale) return { tone: "warn", text: "Problems unknown: the data is stale" };
  return snapshot.unasked.length > 0 ? { tone: "warn", text: "Problems unknown: not every member has reported" } : { tone: "good", text: "No problems" };
}

/**
 * @param {Problem[]} problems at least one
 * @param {string} suffix
 * @returns {{ tone: model.Tone, text: string }}
 */
function count(problems, suffix) {
  const critical = problems.filter(({ severity }) => severity === "critical").length;
  return { tone: critical > 0 ? "bad" : "warn", text: `${counted(problems.length, "problem")}${suffix}${critical > 0 ? `, ${critical} critical` : ""}` };
}

/**
 * Renders all problems.
 * @param {Snapshot} snapshot
 */
export function clusterProblems(snapshot) {
  return [element("h2", {}, badge(verdict(snapshot))), ...unasked(snapshot), ...groups(snapshot, snapshot.problems, true)];
}

/**
 * Renders a service's problems, and refers to the others, which may affect it too.
 * @param {Snapshot} snapshot
 * @param {model.ServiceStatus} service
 */
export function serviceProblems(snapshot, service) {
  const own = model.problemFinder(snapshot.problems)(service);
  const others = snapshot.problems.filter((problem) => !own.includes(problem));
  const heading = own.length > 0 ? count(own, snapshot.isStale ? " at the last response" : "") : others.length === 0 ? verdict(snapshot) : null;
  const rest = others.length > 0 ? count(others, " elsewhere in the cluster") : null;
  return [
    ...(heading ? [element("h3", {}, badge(heading))] : []),
    ...unasked(snapshot),
    ...groups(snapshot, own, false),
    ...(rest ? [element("p", {}, element("a", { href: "#problems" }, badge(rest)))] : []),
  ];
}

/** @param {Snapshot} snapshot */
function unasked(snapshot) {
  if (snapshot.unasked.length === 0) return [];
  return [element("p", { class: "notice" }, `The problems of ${memberList(snapshot, snapshot.unasked)} are unknown: no reply.`)];
}

/**
 * Renders one box for each code and severity, in the order of the list, which has the critical problems first.
 * @param {Snapshot} snapshot
 * @param {Problem[]} problems
 * @param {boolean} hasLinks whether to link to the problems' services
 */
function groups(snapshot, problems, hasLinks) {
  /** @type {Map<string, [Problem, ...Problem[]]>} */
  const found = new Map();
  for (const problem of problems) {
    const key = `${problem.severity} ${problem.code}`;
    if (!found.get(key)?.push(problem)) found.set(key, [problem]);
  }
  /** @param {Problem[]} some */
  const list = (some) => element("ul", {}, ...some.map((problem) => item(snapshot, problem, hasLinks)));
  return [...found].map(([key, group]) => {
    const [{ severity, code, remedy }] = group;
    return element(
      "article",
      { key, class: `problem ${model.TONES[severity]}` },
      element("p", { class: "kind" }, badge({ tone: model.TONES[severity], text: severity }), " ", element("code", {}, code),
        group.length > 1 && element("span", { class: "hint" }, `${group.length}${group.length >= REPORTED ? " or more" : ""} problems`)),
      element("div", {},
        list(group.slice(0, SHOWN)),
        group.length > SHOWN && element("details", {}, element("summary", {}, `${group.length - SHOWN} more`), list(group.slice(SHOWN, LISTED)),
          group.length > LISTED && element("p", {}, element("code", {}, "phalanx problems"), " lists the rest.")),
        element("p", { class: "remedy" }, element("strong", {}, "Remedy:"), ...withCode(` ${remedy}.`))),
    );
  });
}

/**
 * @param {Snapshot} snapshot
 * @param {Problem} problem
 * @param {boolean} hasLink
 */
function item(snapshot, { detail, seen_by, since_ms, subject }, hasLink) {
  const now = new Date();
  const since = `since ${timeOfDay(new Date(since_ms), now)} (${roughDuration(Math.max(0, now.getTime() - since_ms))})`;
  const link = hasLink && subject.service !== undefined && linkTo(subject.service);
  return element("li", { key: JSON.stringify([subject, detail]) }, element("p", {}, ...withCode(detail)),
    element("p", { class: "hint" }, link, link && ", ", `${since}, seen by ${memberList(snapshot, seen_by)}`));
}

/**
 * Renders a sentence that has commands and settings between backticks.
 * @param {string} sentence
 */
const withCode = (sentence) => sentence.split(/`([^`]*)`/).map((part, at) => (at % 2 === 1 ? element("code", {}, part) : part));
