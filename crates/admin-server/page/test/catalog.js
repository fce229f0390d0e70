// Tests signing in with a token, adding and removing backends, and restoring a revision, on a single member with TLS.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import process from "node:process";
import { DESKTOP, PHONE, sleep } from "./chromium.js";

/**
 * @typedef {import('./chromium.js').Browser} Browser
 * @typedef {import('./browser.js').Site} Site
 */

const [WRITER, READER] = ["secret-of-the-writer", "secret-of-the-reader"];

/** The path of the member's file of tokens. */
let tokens = "";

/**
 * Starts a member in a network namespace of its own. The lab's members have no TLS.
 * @param {string} program
 * @param {string} directory
 */
export function start(program, directory) {
  tokens = `${directory}/tokens`;
  mkdirSync(directory, { recursive: true });
  writeFileSync(`${directory}/member1.toml`, `
    [member]
    id = 1
    name = "lb-a"
    address = "10.0.1.11"
    state_dir = "${directory}"
    [cluster]
    name = "shop"
    key_file = "cluster.key"
    hash_seed = "5f2a8c41d97e03b6a1c4e8f20b7d3965"
    [forwarder]
    kind = "rawsock"
    interfaces = ["eth0"]
    [admin]
    socket = "${directory}/member1.sock"
    tls_cert = "admin.crt"
    tls_key = "admin.key"
    token_file = "tokens"
    [log]
    level = "error"
    [[service]]
    name = "web"
    address = "192.0.2.1"
    port = 80
    protocol = "tcp"
    method = "ipip"
    backend = [{ address = "10.0.1.101" }]
  `);
  const prepare = `cd "$1" && umask 077 && "$0" keygen cluster.key &&
    printf 'ops read-write ${WRITER}\\nwall read-only ${READER}\\n' > tokens &&
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout admin.key -out admin.crt 2>&1`;
  execFileSync("sh", ["-c", prepare, program, directory], { encoding: "utf8", env: process.env });
  // A link-local address would appear a second later, and Chromium aborts its requests when an address changes.
  const network = `ip link add eth0 type veth peer name eth1 && ip address add 10.0.1.11/24 dev eth0 &&
    for link in lo eth0 eth1; do ip link set $link addrgenmode none && ip link set $link up; done &&
    exec "$0" run --config "$1"`;
  return spawn("unshare", ["--net", "sh", "-c", network, program, `${directory}/member1.toml`], { stdio: ["ignore", "ignore", "inherit"] });
}

/** @param {Site} site */
export async function run({ browser, screenshot, phalanx }) {
  await browser.call("Security.setIgnoreCertificateErrors", { ignore: true });
  await signIn(browser, "secret-of-a-stranger");
  await browser.until("#token-error", /does not accept the token/);
  await screenshot("token-light", DESKTOP, "light");
  await signIn(browser, READER);
  await browser.until("#summary", /This member \(lb-a\) ready/);
  phalanx("service", "add", "shop", "192.0.2.2:443", "--method", "ipip", "--backend", "10.0.1.101");
  await browser.until("#service-list", /shop tcp .* web tcp/);
  await browser.click("#member-table [data-verb=drain]");
  await browser.until("#dialog", /^This page is read-only The token wall is read-only\..* Close$/);

  await signIn(browser, WRITER, "#/services/shop");
  await browser.until("#backends", /Add backend/);
  await add(browser, "10.0.1.102", /Backend 10\.0\.1\.102 of shop was added/);
  await browser.until("#backends", /10\.0\.1\.102 .*not checked - 100/);
  await add(browser, "10.0.1.102", /already has this backend/);
  await add(browser, "10.0.1.999", /address/);
  await browser.until("#service-events", /by ops/);
  await screenshot("catalog-light", DESKTOP, "light");
  await screenshot("catalog-phone", PHONE, "dark");
  await browser.setScreen(DESKTOP, "light");

  await browser.value("document.querySelector('[data-verb=remove][data-backend=\"10.0.1.101\"]').click()");
  await browser.value("document.getElementById('do').click()");
  await browser.until("#outcome", /Backend 10\.0\.1\.101 of shop was removed/);
  assert.deepEqual(phalanx("export").match(/10\.0\.1\.\d+/g), ["10.0.1.102"]);
  await browser.value("document.getElementById('close').click()");

  await browser.click("nav a[href='#history']");
  await browser.until("#revision-list > :first-child", /on member lb-a .*10\.0\.1\.101 removed/);
  await browser.click("[data-verb=rollback]");
  await browser.until("#effects", /backend 10\.0\.1\.101 added/);
  await browser.click("#do");
  await browser.until("#revision-list > :first-child", /10\.0\.1\.101 added/);
  await browser.click("#close");
  await natAndTakeover({ browser, screenshot, phalanx });
  await revoke({ browser, screenshot, phalanx });
}

/**
 * Revokes the token while a dialog is open.
 * @param {Site} site
 */
async function revoke({ browser, phalanx }) {
  await browser.click("#client-controls [data-verb=block]");
  writeFileSync(tokens, `wall read-only ${READER}\n`);
  phalanx("reload");
  await browser.until("#token-error", /does not accept the token/);
  await browser.click("#do");
  await browser.until("#outcome", /^This member no longer accepts the token, so nothing was changed/);
  await browser.click("#close");
  await sleep(1000);
  assert.match(await browser.text("body"), /^(?!.*header).*does not accept the token/);
}

/**
 * Adds and drains a NAT backend by address and port, and explains a connection to a port range.
 * @param {Site} site
 */
async function natAndTakeover({ browser, screenshot, phalanx }) {
  phalanx("service", "remove", "shop", "--force");
  phalanx("service", "add", "app", "192.0.2.3:80", "--method", "nat", "--backend", "10.0.1.103:8080", "--previous", "10.0.1.5");
  await browser.until("#summary", /Takeover from 10\.0\.1\.5 keep it running app: waiting/);
  await browser.click("#service-list a[href$='/app']");
  await add(browser, "10.0.1.103:8081", /Backend 10\.0\.1\.103:8081 of app was added/);
  await browser.until("#backends", /10\.0\.1\.103:8081/);
  await browser.value("document.querySelector('[data-verb=drain][data-backend=\"10.0.1.103:8081\"]').click()");
  await browser.value("document.getElementById('do').click()");
  await browser.until("#outcome", /^backend 10\.0\.1\.103:8081 of service app is draining/);
  await browser.value("document.getElementById('close').click()");

  phalanx("service", "add", "ftp", "192.0.2.3:20000-20100", "--method", "l2", "--backend", "10.0.1.103", "--affinity", "client");
  await browser.search("198.51.100.7");
  await browser.until("#service", /ftp \(tcp 192\.0\.2\.3:20000-20100\)/);
  assert.equal(await browser.value("document.getElementById('service-port-field').hidden"), true);
  for (const [id, value] of [["service", "tcp 192.0.2.3:"], ["client", "198.51.100.7:40000"], ["service-port", "20007"]]) {
    await browser.value(`Object.assign(document.getElementById("${id}"), { value: "${value}" }).dispatchEvent(new Event("change"))`);
  }
  assert.equal(await browser.value("document.getElementById('service-port-field').hidden"), false);
  await browser.value("document.getElementById('explain-form').requestSubmit()");
  await browser.until("#facts", /192\.0\.2\.3:20007 service ftp \(ports 20000-20100\).*affinity 198\.51\.100\.7\/32/);
  await screenshot("nat-light", DESKTOP, "light");
  await screenshot("nat-phone", PHONE, "dark");
}

/**
 * Loads the page, and enters a token by keyboard.
 * @param {Browser} browser
 * @param {string} secret
 * @param {string} [fragment]
 */
async function signIn(browser, secret, fragment = "") {
  // A URL that differs only in its fragment would not load the page again.
  await browser.open(`https://localhost:7980/?${Date.now()}${fragment}`);
  await browser.until("#token-form:not([hidden])", /needs a token/);
  await browser.call("Input.insertText", { text: secret });
  await browser.press("Enter", "\r");
}

/**
 * Adds a backend by keyboard, and closes the dialog when it shows the expected outcome.
 * @param {Browser} browser
 * @param {string} address
 * @param {RegExp} outcome
 */
async function add(browser, address, outcome) {
  await browser.click("[data-verb=add]");
  await browser.call("Input.insertText", { text: address });
  await browser.press("Enter", "\r");
  await browser.until("#outcome", outcome);
  await browser.value("document.getElementById('close').click()");
}
