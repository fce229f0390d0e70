// Asks the page an operator's first questions, with 3 and with 60 services of real servers and clients.

import assert from "node:assert/strict";
import { rmSync, writeFileSync } from "node:fs";
import { DESKTOP, LAPTOP, PHONE, sleep } from "./chromium.js";
import * as lan from "./lan.js";

/**
 * @typedef {import('./chromium.js').Browser} Browser
 * @typedef {import('./browser.js').Site} Site
 */

const VIP = "10.0.1.100";

/** The directory of the members' files, in which a file also makes a server fail. */
let files = "";

/**
 * @param {string} program
 * @param {string} directory
 * @param {number[]} [ids] the members
 */
export function start(program, directory, ids = [1, 2]) {
  files = directory;
  const lines = { member: `seeds = ${JSON.stringify(ids.map((id) => `10.0.1.1${id}`))}\nanswer_arp = true` };
  /** @type {(last: number, load: string) => lan.Host} */
  const client = (last, load) => ({ addresses: [`10.0.1.${last}/24`], command: `exec ${lan.TRAFFIC} ${load}` });
  return lan.start(program, directory, [
    ...ids.map((id) => lan.member(program, directory, id, `10.0.1.1${id}/24`, lines)),
    { addresses: [121, 122, 123].map((last) => `10.0.1.${last}/24`), command: `exec ${lan.TRAFFIC} serve 8080 5432 6379` },
    client(51, `short ${VIP} 80`), client(52, `long ${VIP} 5432`), client(53, `long ${VIP} 6379`),
  ]);
}

/**
 * @param {string} name
 * @param {number} port
 * @param {number} backendPort
 * @param {number} hosts
 */
function service(name, port, backendPort, hosts) {
  const backends = [1, 2, 3].slice(0, hosts).map((n) => `{ address = "10.0.1.12${n}", port = ${backendPort}, name = "app${n}" }`);
  return `[[service]]
    name = "${name}"
    address = "${VIP}"
    port = ${port}
    method = "snat"
    source = "10.0.1.224/29"
    health = { kind = "http", interval = "2s", rise = 1, fall = 1, timeout = "2s" }
    backend = [${backends}]
  `;
}

/**
 * @param {Site} site
 * @param {string[]} services
 */
function apply({ phalanx }, services) {
  writeFileSync(`${files}/services.toml`, services.join(""));
  phalanx("apply", `${files}/services.toml`);
}

/**
 * @param {string} server
 * @param {boolean} isDown
 */
function setDown(server, isDown) {
  if (isDown) writeFileSync(`${files}/down-${server}`, "");
  else rmSync(`${files}/down-${server}`);
}

/** @param {Site} site */
export async function run(site) {
  await open(site);
  await findClient(site);
  await threeServices(site);
}

/** The scenario with 60 services. It has one member, because an unoptimised build is slow with so many. */
export const sixty = { start: (/** @type {string} */ program, /** @type {string} */ directory) => start(program, directory, [1]), run: sixtyServices };

/**
 * Applies three services, and waits until the page shows which backend gets the traffic.
 * @param {Site} site
 */
async function open(site) {
  const { browser } = site;
  await browser.open("http://localhost:7981/");
  await browser.setScreen(DESKTOP, "light");
  await browser.until("#summary", /(2 of 2 alive .* ready, safe|1 of 1 alive .* ready, not safe) to lose/, 60);
  apply(site, [service("web", 80, 8080, 3), service("postgres", 5432, 5432, 2), service("redis", 6379, 6379, 2)]);
  await browser.until("#service-list [data-key=web]", /(healthy \d+ active, [1-9][\d.]* new\/s, [\d.]+ k?B\/s in .*){3}/);
}

/**
 * Takes a picture at each width, and checks that no address is broken.
 * @param {Site} site
 * @param {string} name
 */
async function look({ browser, screenshot }, name) {
  for (const size of [PHONE, LAPTOP, DESKTOP]) {
    await screenshot(`${name}-${size.width}`, size, "light");
    assert.deepEqual(await browser.brokenAddresses(), [], `at ${size.width} px`);
  }
}

/**
 * What is this client doing, and for how long has it been idle?
 * @param {Site} site
 */
async function findClient(site) {
  const { browser, phalanx } = site;
  await browser.until("#service-list [data-key=postgres] [data-name=Active]", /^8$/);
  await sleep(4000);
  await browser.search("10.0.1.52");
  await browser.until("#client-connections", /(10\.0\.1\.52:\d+ postgres app\d established lb\d lb\d [0-2] s ([4-9]|\d\d) s Explain ){8}8 connections/);
  for (const size of [PHONE, DESKTOP]) {
    await browser.setScreen(size, "light");
    await browser.click("[data-explain]");
    await browser.until("#facts", /flow tcp 10\.0\.1\.52:\d+ -> 10\.0\.1\.100:5432 service postgres .* recorded 10\.0\.1\.12[12]:5432/);
    const { top, bottom } = await browser.value("document.getElementById('facts').getBoundingClientRect().toJSON()");
    assert(top >= -1 && bottom <= size.height + 1, `the answer is between ${top} and ${bottom} px`);
  }
  await look(site, "client");
  await browser.click("#client-controls [data-verb=block]");
  await browser.until("#dialog", /^Block 10\.0\.1\.52\/32\? All members drop its packets to all services/);
  await browser.confirm(/./);
  assert.deepEqual(JSON.parse(phalanx("status", "--json")).blocks.map((/** @type {any} */ block) => [block.prefix, block.service]), [["10.0.1.52/32", null]]);
  await browser.click("#client-controls [data-verb=unblock]");
  await browser.confirm(/./);
  await browser.until("#client-controls", /^Block$/);
}

/** @param {Site} site */
async function threeServices(site) {
  const { browser, phalanx } = site;
  await browser.click("nav a[href='#services']");
  setDown("10.0.1.122-8080", true);
  phalanx("drain", "redis", "app2");
  await browser.until("#problems", /backend_unhealthy/);
  await browser.until("#drains", /^Host app2 \(10\.0\.1\.122\) is drained in redis, by alice$/);
  await browser.until("#event-list", /is unhealthy/);
  await browser.until("#service-list [data-key=web]", /app2 down since [\d:]+ 0 active, 0 new\/s, 0 B\/s in/);
  await look(site, "three");

  await browser.click("#service-list a[href$='/redis']");
  await browser.until("#top-clients", /10\.0\.1\.53/);
  await look(site, "service");
  assert.equal(await browser.value("getComputedStyle(document.querySelector('#backends table')).display"), "table", "source NAT fits a desktop");
  for (const size of [PHONE, { width: 1024, height: 860 }, DESKTOP]) {
    await browser.setScreen(size, "light");
    const edges = await browser.value("[...document.querySelectorAll('#backends [data-name=Active]')].map((cell) => cell.getBoundingClientRect().left)");
    assert.deepEqual(edges, Array(3).fill(edges[0]), `the total stands below its figures at ${size.width} px`);
  }
  await browser.click("[data-verb=weight][data-backend='10.0.1.122:6379']");
  await browser.until("#effects", /ends the drain/);
  await browser.confirm(/now has weight 100 on all members; this ends its drain/);
  setDown("10.0.1.122-8080", false);
  await browser.click("nav a[href='#services']");
  await browser.until("#problems", /^No problems/);
  await browser.until("#drains", /^$/);
}

/**
 * Is anything drained, and is it repaired?
 * @param {Site} site
 */
async function sixtyServices(site) {
  const { browser, phalanx } = site;
  /** @type {(kind: string, since: number) => string[]} */
  const events = (kind, since) => JSON.parse(phalanx("events", "--json", "--kind", kind)).events
    .filter((/** @type {import('../api').Event} */ event) => event.at_ms >= since).map((/** @type {import('../api').Event} */ event) => event.text);
  await open(site);
  apply(site, Array.from({ length: 57 }, (_, at) => service(`shop-${at + 1}`, 10_000 + at, 8080, 3)));
  await browser.until("#service-list", /^(?!.*unknown).* 1 to 20 of 60/);

  const drainedAt = Date.now();
  phalanx("drain", "--host", "app1");
  await browser.until("#drains", /^Host app1 \(10\.0\.1\.121\) is drained in 60 services, by alice$/);
  assert.equal(await browser.value("document.querySelectorAll('#service-list .good').length"), 0);
  assert.deepEqual(events("override", drainedAt), ["host 10.0.1.121 in 60 services: drain, set by alice on member lb1"]);
  await look(site, "sixty-drained");
  phalanx("undrain", "--host", "app1");

  // The host fails in one service, and then in all.
  const failedAt = Date.now();
  setDown("10.0.1.122-5432", true);
  await browser.until("#problems", /of service postgres fails/);
  setDown("10.0.1.122-8080", true);
  await browser.until("#problems", /^1 problem .* 59 backends on host 10\.0\.1\.122 fail/);
  await look(site, "sixty-failed");
  await filterAndSort(browser);
  await browser.open("http://localhost:7981/#/services/postgres");
  await browser.until("#service-problems", /^1 problem (?!.*elsewhere).* on host 10\.0\.1\.122/);
  await browser.until("#service-events", /host 10\.0\.1\.121 in 60 services: drain/);
  setDown("10.0.1.122-8080", false);
  await browser.until("#service-problems", /^1 problem (?!.*elsewhere).* of service postgres fails/);
  await sleep(2000);
  assert.deepEqual(events("problem", failedAt).filter((text) => text.startsWith("resolved: ") && text.includes("health checks")), []);
  setDown("10.0.1.122-5432", false);
  await browser.until("#service-problems", /^No problems/);
  assert.match(events("problem", failedAt).join(), /resolved: backend fails its health checks \(backend 10\.0\.1\.122:5432 of service postgres\)/);
}

/** @param {Browser} browser */
async function filterAndSort(browser) {
  /** @param {string} words */
  const filter = (words) => browser.value(`Object.assign(document.getElementById("words"), { value: "${words}" }).dispatchEvent(new Event("input", { bubbles: true }))`);
  for (const words of ["down", "backend_unhealthy"]) {
    await filter(words);
    await browser.until("#service-list", /1 to 20 of 59 /);
  }
  await filter("redis");
  await browser.until("#service-list tbody", /^redis (?!.*shop)/);
  assert.match(await browser.text("#member-table"), /lb1 this member/);
  await filter("");
  for (const first of [/^postgres$/, /^web$/]) {
    await browser.click("#service-list [data-order=Service]");
    await browser.until("#service-list a", first);
  }
}
