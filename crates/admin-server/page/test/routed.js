// Tests two sites of one member each, which have only IPv6, and advertise a UDP service to a router by BGP.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { DESKTOP, LAPTOP, PHONE } from "./chromium.js";
import * as lan from "./lan.js";

const LAN = "2001:db8:1234:5678";
const ROUTER = `${LAN}::1`;
const VIPS = { berlin: "2001:db8:aaaa:bbbb::53", paris: "2001:db8:cccc:dddd::53" };

let files = "";

/**
 * The router is also the client.
 * @param {string} program
 * @param {string} directory
 */
export function start(program, directory) {
  files = directory;
  mkdirSync(directory, { recursive: true });
  const members = Object.keys(VIPS).map((site, index) => lan.member(program, directory, index + 1, `${LAN}::1${index + 1}/64`, {
    member: `site = "${site}"\nseeds = ["${LAN}::1${index + 1}"]\nremote_seeds = ["${LAN}::1${2 - index}"]`,
    cluster: 'owner_site = "local"',
    rest: `[bgp]\nasn = 65001\n[[bgp.peer]]\naddress = "${ROUTER}"\nasn = 65000`,
  }));
  const sessions = [1, 2].map((id) => `protocol bgp lb${id} { local as 65000; neighbor ${LAN}::1${id} as 65001; passive; ipv6 { import all; export none; }; }`);
  writeFileSync(`${directory}/bird.conf`, `router id 10.0.0.1; protocol device {} protocol kernel { ipv6 { export all; }; } ${sessions.join(" ")}`);
  const router = `setpriv --pdeathsig KILL bird -f -c bird.conf -s bird.sock &\nexec ${lan.TRAFFIC} udp ${VIPS.berlin} 53`;
  const servers = { addresses: [21, 22, 23].map((last) => `${LAN}::${last}/64`), command: `exec ${lan.TRAFFIC} serve 8080` };
  return lan.start(program, directory, [...members, { addresses: [`${ROUTER}/64`], command: router }, servers]);
}

/** @param {import('./browser.js').Site} site */
export async function run({ browser, screenshot, phalanx }) {
  /** @param {string} name */
  const look = async (name) => {
    for (const size of [PHONE, LAPTOP, DESKTOP]) {
      await screenshot(`${name}-${size.width}`, size, "light");
      assert.deepEqual(await browser.brokenAddresses(), [], `at ${size.width} px`);
    }
  };
  await browser.open("http://localhost:7981/");
  await browser.until("#summary", /Sites 2 of 2 reachable all links up .* ready/, 60);
  writeFileSync(`${files}/dns.toml`, `[[service]]
    name = "dns"
    site_addresses = { berlin = "${VIPS.berlin}", paris = "${VIPS.paris}" }
    port = 53
    protocol = "udp"
    method = "gue"
    backend = [{ address = "${LAN}::21", site = "berlin" }, { address = "${LAN}::22", site = "berlin" }, { address = "${LAN}::23", site = "paris" }]
  `);
  phalanx("apply", `${files}/dns.toml`);
  await browser.until("#member-table", /Site berlin .* BGP with 2001:db8:1234:5678::1 is established, 1 route Site paris/);
  await browser.until("#service-list tbody", /^dns udp \[2001:db8:aaaa:bbbb::53\]:53 udp \[2001:db8:cccc:dddd::53\]:53 3 of 3 usable .* 1 active/);

  assert.match(phalanx("drain", "dns", `${LAN}::22`), /^backend \S+ of services dns-berlin and dns-paris is draining: [^\n]{1,80}\n$/);
  await browser.until("#drains", /^Host 2001:db8:1234:5678::22 is drained in dns, by alice$/);
  await look("routed");

  await browser.click("#service-list a");
  await browser.until("#service-facts", /At berlin: dns-berlin .* advertised to routers by this member At paris: dns-paris/);
  await browser.until("#backends", /^(?!.*Retried).* Site .* berlin .* paris /);
  await browser.until("#top-clients", /2001:db8:1234:5678::\/64/);
  await look("routed-service");

  await browser.click("#connection-list a");
  await browser.until("#client-title", /^Client 2001:db8:1234:5678::1$/);
  await browser.until("#client-connections", /\[2001:db8:1234:5678::1\]:\d+ dns-berlin 2001:db8:1234:5678::2[12] \S+ lb1 none [0-2] s \d+ s Explain 1 connection/);
  await browser.click("[data-explain]");
  await browser.until("#facts", /flow udp \[2001:db8:1234:5678::1\]:\d+ -> \[2001:db8:aaaa:bbbb::53\]:53 service dns-berlin/);
  await look("routed-client");
}
