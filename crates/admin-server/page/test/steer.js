// Tests the page's actions by keyboard and by mouse, and checks that cross-origin requests are refused.

import assert from "node:assert/strict";
import { DESKTOP, PHONE, sleep } from "./chromium.js";

/**
 * @typedef {import('./chromium.js').Browser} Browser
 * @typedef {import('./browser.js').Site} Site
 */

/** The lab's arguments: a cluster without scheduled events. */
export const LAB_ARGUMENTS = ["--members", "3", "--backends", "3", "--connections", "300", "--quiet", "--duration", "150s"];

/** @param {Site} site */
export async function run(site) {
  const { browser, phalanx } = site;
  await browser.open("http://127.0.0.1:7980/");
  // A service's page scans the flow tables only once a minute, so the clients must have connected.
  await browser.until("main", /Active connections\s*[1-9]\d\d/);
  await browser.click("#service-list a");
  await browser.until("#top-clients", /All clients have/);
  assert(!(await browser.text("body")).includes("ssh -L"), "the hint waits for an action");
  await browser.click("#backends [data-verb=drain]");
  await browser.until("#dialog", /^This page is read-only .*ssh -L 7981:\S+member1\.sock root@10\.0\.1\.11, then open localhost:7981\. Close$/);
  await site.screenshot("read-only-phone", PHONE, "light");
  await browser.setScreen(DESKTOP, "light");

  await browser.open("http://localhost:7981/");
  await browser.until("#summary", /3 of 3 alive/);
  await navigateByKeyboard(browser);
  await browser.until("#backends tbody tr:first-child", /^10\.0\.1\.101 .*not checked - 100 [1-9]/);
  const [first = "", second = "", third = ""] = [1, 2, 3].map((number) => `10.0.1.10${number}`);
  await drainByKeyboard(site, first);
  assert.match(phalanx("services"), /10\.0\.1\.101: drain, set by <b>alice<\/b> on member 1/);
  await checkLastBackendRefused(site, second, third);
  await perform(browser, "undrain", second);
  await perform(browser, "undrain", first);
  await browser.until("#backends", /^(?!.*drained)/);
  await checkCrossOriginRefused(browser, third);
  await rebalance(site, third);
  await block(site);
  await browser.click("nav a[href='#members']");
  await setWeight(browser);
  await leave(site);
}

/**
 * Opens the service's page, and checks Back, Forward, a reload, and that the flow tables are scanned rarely.
 * @param {Browser} browser
 */
async function navigateByKeyboard(browser) {
  await browser.until("#service-list a", /^web$/);
  await browser.value("document.querySelector('#service-list a').focus()");
  await browser.press("Enter", "\r");
  await browser.until("#service-title:focus", /^web$/);
  await browser.value("history.back()");
  await browser.until("#service-list a:focus", /^web$/);
  await browser.value("history.forward()");
  await browser.until("#service-title:focus", /^web$/);
  await browser.open("http://localhost:7981/?reload#/services/gone");
  await browser.until("#service-facts", /no such service/);
  await browser.open("http://localhost:7981/#/services/web");
  await browser.until("#top-clients", /All clients have [1-9]/);
  await browser.until("#connection-list", /10\.0\.1\.10[1-3] established .* The first 20 of/);
  await sleep(5000);
  const scans = () => browser.value("performance.getEntriesByType('resource').filter(({ name }) => /v1.(top|connections)/.test(name)).length");
  assert.equal(await scans(), 2, "the page scans the flow tables once for each list");
  await browser.search("nobody");
  await browser.until("#client-connections", /^Not available: .*expected an address/);
  assert.equal(await browser.text("#client-controls"), "", "only an address can be blocked");
  await browser.value("history.back()");
}

/**
 * Raises a backend's weight, and ends the connections that the others then have too many.
 * @param {Site} site
 * @param {string} backend
 */
async function rebalance({ browser, screenshot, phalanx }, backend) {
  phalanx("weight", "200", "web", backend);
  await browser.until("main", /the fullest has \d+ % more than its share/);
  await screenshot("uneven-light", DESKTOP, "light");
  await browser.click("[data-verb=rebalance]");
  await browser.until("#effects", /Dry run: .*[1-9]\d* of \d+ connections/);
  await screenshot("rebalance-light", DESKTOP, "light");
  await browser.click("#do");
  await browser.until("#outcome.good, #outcome.warn", /resetting [1-9]/);
  await browser.click("#close");
}

/**
 * Blocks the top client, and clears the block.
 * @param {Site} site
 */
async function block({ browser, screenshot, phalanx }) {
  await browser.click("#top-clients [data-verb=block]");
  await screenshot("block-light", DESKTOP, "light");
  await browser.click("#do");
  await browser.until("#outcome.good, #outcome.warn", /./);
  await browser.click("#close");
  await browser.until("#service-blocks", /\/32 in web Unblock block, set by <b>alice<\/b> .* expires in 60 min/);
  await screenshot("blocked-light", DESKTOP, "light");
  await browser.click("#top-clients [data-verb=unblock]");
  await browser.click("#do");
  await browser.until("#service-blocks", /^$/);
  await browser.click("#close");
  assert.deepEqual(JSON.parse(phalanx("status", "--json")).blocks, []);
}

/**
 * Waits for an action's button, and clicks it to open the dialog.
 * @param {Browser} browser
 * @param {string} verb
 * @param {string} [backend] the target; member 1 if omitted
 */
async function openDialog(browser, verb, backend) {
  const whose = backend === undefined ? "[data-member='1']" : `[data-backend='${backend}']`;
  const button = `document.querySelector("[data-verb='${verb}']${whose}")`;
  const end = Date.now() + 10_000;
  while (!(await browser.value(`${button} !== null`))) assert(Date.now() < end, `there is no button to ${verb} ${backend ?? "member 1"}`);
  await browser.value(`${button}.click()`);
  assert(await browser.value("document.getElementById('dialog').open"), "an action needs confirmation");
}

/**
 * Performs an action and closes the dialog.
 * @param {Browser} browser
 * @param {string} verb
 * @param {string} [backend]
 */
async function perform(browser, verb, backend) {
  await openDialog(browser, verb, backend);
  await browser.value("document.getElementById('do').click()");
  await browser.until("#outcome.good, #outcome.warn", /./);
  await browser.value("document.getElementById('close').click()");
}

/**
 * @param {Site} site
 * @param {string} backend
 */
async function drainByKeyboard({ browser, screenshot }, backend) {
  await browser.setScreen(DESKTOP, "light");
  await screenshot("steer-light", DESKTOP, "light");
  await screenshot("steer-phone", PHONE, "light");
  await browser.setScreen(DESKTOP, "light");
  await browser.value(`document.querySelector("[data-verb=drain][data-backend='${backend}']").focus()`);
  await browser.press("Enter", "\r");
  await browser.until("#dialog", /Drain 10\.0\.1\.101 of web\? All members stop sending it new connections\. It has [1-9][0-9]* active connections/);
  await screenshot("dialog-light", DESKTOP, "light");
  await screenshot("dialog-dark", DESKTOP, "dark");
  await screenshot("dialog-phone", PHONE, "dark");
  await browser.setScreen(DESKTOP, "light");
  assert.equal(await browser.value("document.activeElement.id"), "deadline");
  await browser.press("Tab");
  await browser.press("Tab");
  assert.equal(await browser.value("document.activeElement.id"), "author");
  await browser.call("Input.insertText", { text: "<b>alice</b>" });
  await browser.press("Enter", "\r");
  await browser.until("#outcome", /10\.0\.1\.101.* is draining: no member sends it new connections; existing ones continue/);
  await browser.press("Enter", "\r");
  assert(!(await browser.value("document.getElementById('dialog').open")), "Enter closes the dialog after the result is shown");
  await browser.until("#backends", /drained by <b>alice<\/b> .*drain, set by <b>alice<\/b> on member 1 at [0-9:]+; no expiry/);
  assert.equal(await browser.value("document.activeElement.dataset.verb"), "undrain", "keyboard focus stays in place");
}

/**
 * @param {Site} site
 * @param {string} second
 * @param {string} third
 */
async function checkLastBackendRefused({ browser, screenshot }, second, third) {
  await perform(browser, "drain", second);
  await screenshot("drained-light", DESKTOP, "light");
  await screenshot("drained-dark", DESKTOP, "dark");
  await screenshot("drained-phone", PHONE, "light");
  await browser.setScreen(DESKTOP, "light");
  await openDialog(browser, "drain", third);
  await browser.value("document.getElementById('do').click()");
  await browser.until("#outcome.bad", /is the last usable backend of service web .*nothing was changed$/);
  assert(await browser.value("document.getElementById('force').checkVisibility()"), "the action can be forced");
  await screenshot("refused-phone", PHONE, "light");
  await browser.setScreen(DESKTOP, "light");
  await browser.value("document.getElementById('close').click()");
}

/**
 * Checks that a cross-origin request through the same tunnel is refused.
 * @param {Browser} browser
 * @param {string} backend
 */
async function checkCrossOriginRefused(browser, backend) {
  /** @type {number[]} */
  const answers = [];
  browser.on("Network.responseReceived", ({ response }) => {
    if (response.url.endsWith("/v1/drain")) answers.push(response.status);
  });
  await browser.call("Network.enable");
  // Bypass this page's content security policy, which another site would not have.
  await browser.call("Page.setBypassCSP", { enabled: true });
  await browser.open("http://localhost:7981/?reload");
  const body = JSON.stringify({ backend });
  await browser.value(`fetch("http://127.0.0.1:7981/v1/drain", { method: "POST", mode: "no-cors", body: ${JSON.stringify(body)} }).then(() => 0)`);
  assert.deepEqual(answers, [403], "a cross-origin request must be refused");
  await browser.call("Page.setBypassCSP", { enabled: false });
  await browser.open("http://localhost:7981/#/services/web");
  await browser.until("#backends", /^(?!.*drained).*10\.0\.1\.103/);
}

/** @param {Browser} browser */
async function setWeight(browser) {
  await openDialog(browser, "weight");
  await browser.value("document.getElementById('weight').value = '50'");
  await browser.value("document.getElementById('do').click()");
  await browser.until("#outcome", /member .* has weight 50/);
  await browser.value("document.getElementById('close').click()");
  await browser.until("#member-table", /weight 50, set by/);
}

/** @param {Site} site */
async function leave({ browser, screenshot }) {
  await openDialog(browser, "leave");
  assert.equal(await browser.value("document.activeElement.id"), "close", "pressing Enter twice must not remove a member");
  await screenshot("leave-light", DESKTOP, "light");
  await browser.value("document.getElementById('do').click()");
  await browser.until("#outcome", /member .* has left the cluster; no connections broke/, 60);
  await screenshot("left-light", DESKTOP, "light");
}
