// Renders what is drained: each site, member and host once, however many services it has.

import { element } from "./dom.js";
import * as model from "./model.js";
import { badge } from "./table.js";
import { abbreviate, compareNames, counted } from "./units.js";

/** @typedef {import('./model.js').Snapshot} Snapshot */

/** Drains beyond this many are collapsed. */
const SHOWN = 3;

/**
 * Renders the drains, or nothing if there are none.
 * @param {Snapshot} snapshot
 */
export function drainList({ entries, members, status, label }) {
  const sites = (status.drained_sites ?? []).map(({ site, overridden }) => `Site ${site} is drained${by([overridden])}`);
  const drainedMembers = members.members.filter(({ weight, overridden }) => weight === 0 && overridden !== null);
  // A member's own server is drained with its member.
  const backends = entries.flatMap(({ name, backends }) => backends.map((backend) => ({ service: name, backend })))
    .filter(({ backend }) => model.isDrained(backend) && drainedMembers.every(({ id }) => id !== backend.member));
  const hosts = [...model.grouped(backends, ({ backend }) => backend.address)].map(([address, group]) => {
    const names = new Set(group.flatMap(({ backend }) => backend.name ?? []));
    const services = [...new Set(group.map(({ service }) => service))].sort(compareNames);
    const where = services.length > SHOWN ? counted(services.length, "service") : services.join(", ");
    return `Host ${names.size === 1 ? `${[...names]} (${address})` : address} is drained in ${where}${by(group.map(({ backend }) => backend.overridden))}`;
  });
  const all = [...sites, ...drainedMembers.map(({ id, overridden }) => `Member ${label(id)} is drained${by([overridden])}`), ...hosts.sort(compareNames)];
  const lines = all.map((text) => element("p", {}, badge({ tone: "idle", text })));
  const more = lines.splice(SHOWN);
  return more.length > 0 ? [...lines, element("details", {}, element("summary", {}, `${more.length} more`), ...more)] : lines;
}

/** @param {(model.Override | null)[]} overrides */
const by = (overrides) => `, by ${abbreviate([...new Set(overrides.map((override) => override?.author ?? "the configuration"))])}`;
