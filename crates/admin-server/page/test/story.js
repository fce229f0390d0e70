// Tests how the page shows a member's failure, and then a large cluster.

import assert from "node:assert/strict";
import { DESKTOP, PHONE, WIDE, sleep } from "./chromium.js";

/**
 * @typedef {import('./chromium.js').Browser} Browser
 * @typedef {import('./browser.js').Site} Site
 */

/** The lab's arguments. Event times count from when all connections are open. */
export const LAB_ARGUMENTS = [
  "--members", "3", "--backends", "3", "--connections", "600", "--health-checks", "--quiet",
  "--fail-backend", "1@10s", "--kill", "2@18s", "--join", "2@45s", "--pause", "1@60s+12s", "--duration", "150s",
];

/** @param {Site} site */
export async function run({ browser, screenshot, phalanx }) {
  await browser.open("http://localhost:7981/");
  await checkEvents(browser, screenshot, phalanx);
  await checkLargeCluster(browser, screenshot);
}

/**
 * Checks that the page shows each of the lab's events.
 * @param {Browser} browser
 * @param {(name: string, size: { width: number, height: number }, scheme: "light" | "dark") => Promise<void>} screenshot
 * @param {(...args: string[]) => string} phalanx runs the CLI in member 1's namespace
 */
async function checkEvents(browser, screenshot, phalanx) {
  await browser.until("#summary", /3 of 3 alive/);
  await browser.until("#member-table tbody tr:first-child", /^1 ?this member/);
  await checkFirstScreen(browser, screenshot);
  await browser.click("#packets summary");
  await browser.until("#rates", /hit known connection [1-9]/);
  await browser.until("#traffic", /^Active connections [1-9].* Packets per second [1-9].* last [0-9]+ s, peak [1-9]/);
  await browser.until("#member-table tbody tr:last-child", / [0-9]+\.[0-9]+\.[0-9]+\S* up [0-9]+ s /);
  await checkNames(browser);
  phalanx("drain", "10.0.1.103");

  await browser.until("#problems", /backend_unhealthy .*status 503 instead of 200.* web, since [0-9:]+ .* Remedy: Repair/);
  await browser.click("#problems a");
  await browser.until("#backends", /1 of 3 usable, 1 drained .* down since [0-9:]+ [0-9.]+ ms .*status 503 instead of 200 .*drain, set by alice on member 1/);
  await browser.until("#service-events", /status 503/);
  await screenshot("service-light", DESKTOP, "light");
  await screenshot("service-phone", PHONE, "dark");
  await browser.value("history.back()");
  await browser.until("#summary", /2 of 3 alive lost: 2/);
  await browser.until("#problems", /member_down/);
  await browser.until("#event-list", /Failover: [1-9][0-9]* connections continued/);
  await browser.until("#announcer", /./);
  assert.match(await browser.value("document.title"), /^\(!\) lab, member 1/);
  await screenshot("lost-light", DESKTOP, "light");
  await screenshot("lost-dark", DESKTOP, "dark");
  await screenshot("lost-phone", PHONE, "dark");

  await explainByKeyboard(browser, phalanx);
  await screenshot("explain-phone", PHONE, "light");
  await screenshot("explain-wide", WIDE, "light");
  await browser.value("history.back()");
  await browser.until("#summary", /3 of 3 alive/);

  await browser.until("#silent", /No response from this member since [0-9:]+/);
  await browser.until("#problems h2", /at the last response|the data is stale/);
  await screenshot("silent", DESKTOP, "light");
  await browser.until("#silent", /^$/);
  await hide(browser);
}

/**
 * Checks that a healthy cluster's first screen has every backend, and that the packet rates are folded away.
 * @param {Browser} browser
 * @param {Site["screenshot"]} screenshot
 */
async function checkFirstScreen(browser, screenshot) {
  await browser.until("#service-list", /(healthy [0-9]+ active, .*){3}/);
  await screenshot("healthy-phone", PHONE, "light");
  await screenshot("healthy-light", DESKTOP, "light");
  const bottom = await browser.value("document.querySelector('#service-list li:last-child').getBoundingClientRect().bottom");
  assert(bottom < DESKTOP.height / 3, `the backends end at ${bottom} px`);
  assert.equal(await browser.value("document.getElementById('packets').open"), false);
}

/**
 * Checks that every control and region has an accessible name.
 * @param {Browser} browser
 */
async function checkNames(browser) {
  /** @type {{ nodes: { ignored: boolean, role?: { value: string }, name?: { value: string } }[] }} */
  const { nodes } = await browser.call("Accessibility.getFullAXTree");
  const seen = nodes.filter((node) => !node.ignored);
  const roles = new Set(seen.map((node) => node.role?.value));
  for (const role of ["banner", "navigation", "main", "region", "search", "table", "alert", "status"]) {
    assert(roles.has(role), `nothing has the role ${role}`);
  }
  const controls = seen.filter((node) => ["textbox", "searchbox", "combobox", "checkbox", "button", "link", "region"].includes(node.role?.value ?? ""));
  assert(controls.length > 15);
  for (const control of controls) assert(control.name?.value, `a ${control.role?.value} has no name`);
  console.log(`ok   ${controls.length} controls and regions have names`);
}

/**
 * Fills in the explain form by keyboard, and compares the result with the CLI's output.
 * @param {Browser} browser
 * @param {(...args: string[]) => string} phalanx
 */
async function explainByKeyboard(browser, phalanx) {
  await browser.search("198.51.100.7");
  await browser.until("#client-title:focus", /^Client 198\.51\.100\.7$/);
  let steps = 0;
  while ((await browser.value("document.activeElement.id")) !== "client") {
    await browser.press("Tab");
    assert(++steps < 120, "the tab key does not lead to the form");
  }
  const outline = await browser.value("getComputedStyle(document.activeElement).outlineStyle");
  assert.equal(outline, "solid", "keyboard focus is visible");
  await browser.press("Enter", "\r");
  await browser.until("#explain-error", /^the client is not an address with a port/);
  await browser.press("Tab");
  await browser.call("Input.insertText", { text: "40000" });
  await browser.press("Enter", "\r");
  await browser.until("#facts", /flow tcp 198\.51\.100\.7:40000/);
  assert.equal(await browser.text("#explain-error"), "");
  const service = (await browser.value("document.getElementById('service').value")).split(" ")[1];
  const printed = phalanx("explain", "198.51.100.7:40000", service).split("\n\n")[0] ?? "";
  const shown = await browser.text("#facts");
  assert.equal(shown.trim(), printed.replace(/\s+/g, " ").trim());
  console.log("ok   the form matches phalanx explain");
}

/**
 * Checks that the page does not poll while it is hidden.
 * @param {Browser} browser
 */
async function hide(browser) {
  /** @param {boolean} hidden */
  const setHidden = (hidden) => browser.value(`Object.defineProperty(document, "hidden", { value: ${hidden}, configurable: true });
    document.dispatchEvent(new Event("visibilitychange")); performance.clearResourceTimings()`);
  const requestCount = () => browser.value("performance.getEntriesByType('resource').length");
  await setHidden(true);
  await sleep(1000);
  await browser.value("performance.clearResourceTimings()");
  await sleep(5000);
  assert.equal(await requestCount(), 0, "a hidden page must not poll");
  await setHidden(false);
  // After a slow response, the page pauses for up to 10 s.
  for (const end = Date.now() + 10_000; (await requestCount()) === 0; await sleep(100)) assert(Date.now() < end, "polling must resume when the page is visible");
  console.log("ok   a hidden page does not poll, and resumes when visible");
}

const MARKUP = '<img src=x onerror="document.title=1"><b>bold</b>&amp;';

/**
 * Replaces the member's responses with those of a large cluster whose names contain markup.
 * @param {Browser} browser
 * @param {(name: string, size: { width: number, height: number }, scheme: "light" | "dark") => Promise<void>} screenshot
 */
async function checkLargeCluster(browser, screenshot) {
  /** @type {import('../model.js').Members} */
  const members = await browser.value("fetch('v1/members').then((answer) => answer.json())");
  /** @type {import('../api').Services} */
  const services = await browser.value("fetch('v1/services').then((answer) => answer.json())");
  const [member, service] = [members.members[0], services.services[0]];
  const [backend] = service?.backends ?? [];
  assert(member && service && backend);
  const answers = {
    events: { missing: [], events: Array.from({ length: 100 }, (_, at) => ({ at_ms: Date.now() + at, kind: "other", level: "warning", seen_by: [1], subject: {}, text: MARKUP })) },
    members: {
      ...members,
      cluster: MARKUP,
      members: Array.from({ length: 64 }, (_, at) => ({
        ...member, id: at + 1, name: `load-balancer-${at}.rack-12.fra.example.com`, address: `2001:db8:1234:5678:9abc:def0:1234:${(at + 4096).toString(16)}`, site: at === 3 ? MARKUP : `site-${at % 4}`,
        liveness: at === 9 ? "suspect" : "alive", flows: 1_234_567, unprotected_flows: at === 9 ? 12_345 : 0,
      })),
    },
    services: {
      services: Array.from({ length: 1000 }, (_, at) => ({
        ...service, name: at === 2 ? MARKUP : `service-with-a-long-name.of-team-${at}`, fail_open: at === 2 || at === 907,
        backends: Array.from({ length: at === 2 ? 60 : 2 }, (_, number) => ({
          ...backend, address: `10.0.2.${number + 1}`, health: at === 2 ? "unhealthy" : "healthy", reason: at === 2 ? MARKUP : null, drain: false,
        })),
      })),
    },
  };
  browser.on("Fetch.requestPaused", ({ requestId, request }) => {
    const answer = Object.entries(answers).find(([route]) => request.url.endsWith(route))?.[1];
    const body = btoa(JSON.stringify(answer));
    void browser.call("Fetch.fulfillRequest", {
      requestId, responseCode: 200, responseHeaders: [{ name: "content-type", value: "application/json" }], body,
    });
  });
  await browser.call("Fetch.enable", { patterns: Object.keys(answers).map((route) => ({ urlPattern: `*/v1/${route}` })) });
  await browser.until("#summary", /of 64 alive/);
  await browser.until("#service-list", /team-907 .* 1 to 20 of 1,000/);
  await browser.until("#event-list", /bold/);
  const text = await browser.value("document.querySelector('#service-list').textContent + document.querySelector('#member-table').textContent");
  // The markup occurs in one site name and one service name.
  assert.equal(text.split(MARKUP).length - 1, 2, "names with markup are shown as they are");
  assert.equal(await browser.value("document.querySelectorAll('main img, main b').length"), 0);
  await checkWidths(browser);
  await screenshot("large-phone", PHONE, "light");
  await screenshot("large-wide", WIDE, "dark");
  await browser.click("[data-page='1']");
  await browser.until("#service-list", /21 to 40 of 1,000/);
  await browser.click("#service-list [data-order=Active]");
  await browser.until("#service-list [aria-sort=descending]", /Active/);
  await browser.until("#service-list", /1 to 20 of 1,000/);
  await browser.click("#service-list [data-order=State]");
  await browser.value("document.getElementById('only').click()");
  assert.equal(await browser.value("document.querySelectorAll('#member-table tbody tr:not(.note)').length"), 1);
  assert.equal(await browser.value("document.querySelectorAll('#service-list a').length"), 2);
  await browser.click("#service-list a");
  await browser.until("#backends", /0 of 60 usable .* 35 more, 35 with problems/);
  assert.equal(await browser.text("#service-title"), MARKUP);
  assert.equal(await browser.value("document.querySelectorAll('main img, main b').length"), 0);
  await checkWidths(browser);
  await browser.value("history.back()");
  await browser.until("#event-list", /bold/);
  await browser.setScreen(DESKTOP, "light");
  // Negative control: without its containing block, the hidden text of the long list of events extends the page.
  await browser.value("document.getElementById('event-list').style.position = 'static'");
  await assert.rejects(browser.setScreen(DESKTOP, "light"), /beyond its content/);
  console.log("ok   64 members and 1,000 services, with markup for names, on every screen");
}

/**
 * Checks that the page fits screens of many widths.
 * @param {Browser} browser
 */
async function checkWidths(browser) {
  for (const width of [360, 500, 750, 800, 870, 1024, 1160, 1248, 1280, 1300, 1920]) await browser.setScreen({ width, height: 860 }, "light");
}
