// Starts hosts on one bridge, each in a network namespace of its own. They end with the process that `start` returns.

import { spawn } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import process from "node:process";

/**
 * @typedef {object} Host
 * @property {string[]} addresses with their prefix lengths
 * @property {string} command a shell command, which runs in the site's directory
 */

/** The command that starts the servers and clients of `traffic.js`. */
export const TRAFFIC = `${process.execPath} ${new URL("traffic.js", import.meta.url).pathname}`;

/**
 * Writes a member's file, and returns its host.
 * @param {string} program
 * @param {string} directory
 * @param {number} id
 * @param {string} address with its prefix length
 * @param {{ member: string, cluster?: string, rest?: string }} lines further settings
 * @returns {Host}
 */
export function member(program, directory, id, address, lines) {
  mkdirSync(`${directory}/state${id}`, { recursive: true });
  writeFileSync(`${directory}/member${id}.toml`, `
    [member]
    id = ${id}
    name = "lb${id}"
    address = "${address.split("/")[0]}"
    state_dir = "${directory}/state${id}"
    ${lines.member}
    [cluster]
    name = "shop"
    key_file = "cluster.key"
    hash_seed = "5f2a8c41d97e03b6a1c4e8f20b7d3965"
    ${lines.cluster ?? ""}
    [forwarder]
    kind = "tc"
    pin_dir = ""
    interfaces = ["eth0"]
    [admin]
    socket = "${directory}/member${id}.sock"
    [log]
    level = "error"
    ${lines.rest ?? ""}
  `);
  return { addresses: [address], command: `exec "${program}" run --config ${directory}/member${id}.toml` };
}

/**
 * @param {string} program
 * @param {string} directory
 * @param {Host[]} hosts
 */
export function start(program, directory, hosts) {
  for (const [index, { addresses, command }] of hosts.entries()) {
    // Chromium aborts its requests when an address changes, so none may wait for duplicate address detection.
    writeFileSync(`${directory}/host${index}.sh`, `set -e
      echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad
      ip link add eth0 type veth peer name port${index} netns $1
      nsenter --net --target $1 ip link set port${index} master lan up
      ${addresses.map((address) => `ip address add ${address} dev eth0`).join("\n")}
      ip link set lo up
      ip link set eth0 up
      ${command}`);
  }
  const network = `cd "$1" && "$0" keygen cluster.key && ip link add lan up type bridge mcast_snooping 0 &&
    for host in host*.sh; do setpriv --pdeathsig KILL unshare --net sh $host $$ & done; wait`;
  return spawn("unshare", ["--net", "sh", "-c", network, program, directory], { stdio: ["ignore", "ignore", "inherit"] });
}
