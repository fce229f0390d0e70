// Renders the blocked prefixes of clients.

import { element } from "./dom.js";
import * as model from "./model.js";
import { actionButton, linkTo } from "./table.js";

/**
 * @typedef {import('./api').BlockStatus} Block
 * @typedef {import('./model.js').Snapshot} Snapshot
 */

/**
 * Returns the blocks that apply to a service, or all blocks.
 * @param {Snapshot} snapshot
 * @param {string | null} name
 */
export function blocksOf({ status: { blocks = [] }, entries }, name) {
  const parts = entries.find((entry) => entry.name === name)?.parts ?? [];
  return blocks.filter(({ service }) => name === null || service === null || service === name || parts.some((part) => part.name === service));
}

/**
 * Renders a button that blocks a prefix or clears its block.
 * @param {"block" | "unblock"} verb
 * @param {Pick<Block, "prefix" | "service">} block
 */
export function blockButton(verb, { prefix, service }) {
  return actionButton(prefix, { "data-prefix": prefix, ...(service === null ? {} : { "data-service": service }) }, verb);
}

/**
 * Renders the blocks that apply to a service, or all blocks. Without any, it renders nothing.
 * @param {Snapshot} snapshot
 * @param {string | null} name
 */
export function blockList(snapshot, name) {
  const blocks = blocksOf(snapshot, name);
  if (blocks.length === 0) return [];
  const items = blocks.map((block) => element(
    "div",
    { key: `${block.prefix} ${block.service}`, class: "entry" },
    element("div", { class: "controls" },
      element("p", {}, element("strong", {}, block.prefix), " in ", block.service === null ? "all services" : linkTo(block.service)),
      blockButton("unblock", block)),
    element("p", { class: "hint" }, model.overridden(block.overridden, snapshot.label)),
  ));
  return [
    element("div", { class: "heading" }, element(name === null ? "h2" : "h3", {}, `Blocked clients (${blocks.length})`)),
    element("div", { class: "scrolls", role: "region", "aria-label": "Blocked clients", tabindex: "0" }, ...items),
  ];
}
