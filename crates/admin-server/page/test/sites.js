// Tests three sites of one member each: one link is cut and healed, and then a whole site is cut off.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import process from "node:process";
import { DESKTOP, PHONE } from "./chromium.js";

const SITES = ["berlin", "oslo", "paris"];

/** The process in whose network namespace the members' bridge is. */
let bridge = "";

/**
 * Starts each member in a network namespace of its own.
 * @param {string} program
 * @param {string} directory
 */
export function start(program, directory) {
  for (const [index, site] of SITES.entries()) {
    const id = index + 1;
    mkdirSync(`${directory}/state${id}`, { recursive: true });
    writeFileSync(`${directory}/member${id}.toml`, `
      [member]
      id = ${id}
      name = "lb${id}"
      site = "${site}"
      address = "10.0.1.1${id}"
      seeds = ["10.0.1.11", "10.0.1.12", "10.0.1.13"]
      state_dir = "${directory}/state${id}"
      [cluster]
      name = "shop"
      key_file = "cluster.key"
      hash_seed = "5f2a8c41d97e03b6a1c4e8f20b7d3965"
      profile = "wan"
      owner_site = "entry"
      sites = ${JSON.stringify(SITES)}
      [forwarder]
      kind = "rawsock"
      interfaces = ["eth0"]
      [admin]
      socket = "${directory}/member${id}.sock"
      [log]
      level = "error"
      [[service]]
      name = "web-paris"
      sites = ["paris"]
      address = "192.0.2.1"
      port = 80
      method = "gue"
      backend = [{ address = "10.0.1.12" }]
    `);
  }
  // A link-local address would appear a second later, and Chromium aborts its requests when an address changes.
  // Cutting a bridge port also stops ARP, unlike a cut WAN. Static neighbour entries keep members from reporting `no_next_hop`.
  const member = `ip link add eth0 address 02:00:00:00:00:0$1 type veth peer name port$1 netns $2 &&
    nsenter --net --target $2 ip link set port$1 master wan up &&
    ip address add 10.0.1.1$1/24 dev eth0 && ip link set eth0 addrgenmode none && ip link set eth0 up && ip link set lo up &&
    for peer in 1 2 3; do ip neighbour add 10.0.1.1$peer lladdr 02:00:00:00:00:0$peer dev eth0; done &&
    exec "$0" run --config "$3/member$1.toml"`;
  const network = `"$0" keygen "$1/cluster.key" && ip link add wan up type bridge &&
    for id in 1 2 3; do setpriv --pdeathsig KILL unshare --net sh -c "$2" "$0" $id $$ "$1" & done; wait`;
  const child = spawn("unshare", ["--net", "sh", "-c", network, program, directory, member], { stdio: ["ignore", "ignore", "inherit"] });
  bridge = String(child.pid);
  return child;
}

/**
 * Changes a member's port of the bridge. Two isolated ports do not reach each other.
 * @param {number} id
 * @param {...string} setting
 */
function setPort(id, ...setting) {
  execFileSync("nsenter", ["--net", "--target", bridge, "bridge", "link", "set", "dev", `port${id}`, ...setting], { encoding: "utf8", env: process.env });
}

/** @param {import('./browser.js').Site} site */
export async function run({ browser, screenshot }) {
  await browser.open("http://127.0.0.1:7980/");
  await browser.until("#summary", /Sites 3 of 3 reachable all links up/);
  await browser.until("#member-table", /Site berlin 1 of 1 alive lb1 .* Site oslo 1 of 1 alive, [\d.]+ ms away lb2 .* Site paris .* lb3/);

  for (const id of [1, 2]) setPort(id, "isolated", "on");
  await browser.until("#summary", /Sites 2 of 3 reachable link down: berlin to oslo Members/);
  await browser.until("#site-links", /berlin - down [\d.]+ ms oslo down - [\d.]+ ms paris [\d.]+ ms [\d.]+ ms -/);
  await browser.until("#problems", /^1 problem .*site_unreachable .*site oslo \(lb2\), but site paris does/);
  for (const [name, size] of Object.entries({ desktop: DESKTOP, phone: PHONE })) {
    await screenshot(`sites-${name}`, size, size === PHONE ? "dark" : "light");
    const edges = await browser.value("[...document.querySelectorAll('#site-links td.bad')].map((cell) => cell.getBoundingClientRect().right)");
    assert(edges.length === 2 && edges.every((/** @type {number} */ edge) => edge > 0 && edge <= size.width), `${name}: ${edges}`);
  }
  await browser.setScreen(DESKTOP, "light");

  setPort(1, "isolated", "off");
  await browser.until("#summary", /all links up/);
  await browser.until("#services .state-cell .good", /^1 of 1 usable$/);
  setPort(3, "state", "0");
  await browser.until("#member-table", /Site paris unreachable, 0 of 1 alive lb3 .* paris lost/);
  await browser.until("#problems", /^(?!.*member_down).*no member of site paris/);
  await browser.until("#services .state-cell .warn", /^0 of 1 usable, 1 unknown$/);
  assert.equal(await browser.value("document.querySelectorAll('#services .good').length"), 0);
}
