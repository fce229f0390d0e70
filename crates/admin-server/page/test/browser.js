// Tests the page in Chromium against running members. Run by `cargo xtask page --browser`.
//
//   node browser.js PHALANX SCENARIO [DIRECTORY]     PHALANX is the binary; screenshots go to DIRECTORY
//
// The browser runs in the network namespace of member 1 and reaches nothing else.

import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { execFileSync, spawn } from "node:child_process";
import { mkdirSync, mkdtempSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import process from "node:process";
import * as catalog from "./catalog.js";
import { Browser, sleep } from "./chromium.js";
import * as questions from "./questions.js";
import * as routed from "./routed.js";
import * as sites from "./sites.js";
import * as steer from "./steer.js";
import * as story from "./story.js";

/** @typedef {import('node:child_process').ChildProcess} ChildProcess */

/**
 * A lab cluster and the browser connected to it.
 * @typedef {object} Site
 * @property {Browser} browser
 * @property {(name: string, size: { width: number, height: number }, scheme: "light" | "dark") => Promise<void>} screenshot
 * @property {(...args: string[]) => string} phalanx runs the CLI in member 1's namespace
 */

const SCENARIOS = { steer, story, catalog, sites, questions, sixty: questions.sixty, routed };

/** The timeout for a whole scenario. */
const LIMIT_MS = 180_000;

/** The script that forwards a TCP port to member 1's admin socket, as `ssh -L` does. */
const TUNNEL = new URL("tunnel.js", import.meta.url).pathname;

/**
 * Waits for the daemon with this configuration file, and returns its PID.
 * @param {string} file
 */
async function processOf(file) {
  for (let tries = 0; tries < 300; tries++) {
    for (const pid of readdirSync("/proc").filter((name) => /^\d+$/.test(name))) {
      try {
        const words = readFileSync(`/proc/${pid}/cmdline`, "utf8").split("\0");
        if (words[1] === "run" && words.includes(file)) return pid;
      } catch {
        // The process has exited.
      }
    }
    await sleep(100);
  }
  throw new Error(`no process has the argument ${file}`);
}

/**
 * Removes a directory, in which Chromium's child processes may still be writing its profile.
 * @param {string} directory
 */
async function remove(directory) {
  for (let tries = 1; ; tries++) {
    try {
      return rmSync(directory, { recursive: true, force: true });
    } catch (error) {
      if (tries === 20) throw error;
      await sleep(250);
    }
  }
}

async function main() {
  const [, , program, which, directory] = process.argv;
  const scenario = Object.entries(SCENARIOS).find(([name]) => name === which)?.[1];
  assert(program && scenario, `usage: node browser.js PHALANX ${Object.keys(SCENARIOS).join("|")} [DIRECTORY]`);
  if (directory) mkdirSync(directory, { recursive: true });
  const files = mkdtempSync("/tmp/phalanx-page-");
  const env = { ...process.env, PHALANX_SOCKET: `${files}/lab/member1.sock`, SUDO_USER: "alice" };
  /** @type {ChildProcess[]} */
  const children = [];
  const limit = setTimeout(() => {
    console.error("the scenario timed out");
    for (const child of children) child.kill("SIGKILL");
    void remove(files).finally(() => process.exit(1));
  }, LIMIT_MS);
  try {
    children.push("start" in scenario ? scenario.start(program, `${files}/lab`)
      : spawn(program, ["lab", ...scenario.LAB_ARGUMENTS, "--keep", `${files}/lab`], { stdio: ["ignore", "ignore", "inherit"] }));
    const member = await processOf(`${files}/lab/member1.toml`);
    const inside = ["--net", "--target", member];
    children.unshift(spawn("nsenter", [...inside, process.execPath, TUNNEL, "7981", env.PHALANX_SOCKET], { stdio: ["ignore", "inherit", "inherit"] }));
    const args = ["--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars", "--no-first-run", "--disable-background-networking",
      "--disable-component-update", "--remote-debugging-pipe", `--user-data-dir=${files}/browser`, "about:blank"];
    const chromium = spawn("nsenter", [...inside, "chromium", ...args], { stdio: ["ignore", "ignore", "ignore", "pipe", "pipe"] });
    children.unshift(chromium);
    const browser = new Browser(chromium);
    const { targetInfos } = await browser.call("Target.getTargets");
    const target = targetInfos.find((/** @type {{ type: string }} */ target) => target.type === "page");
    browser.session = (await browser.call("Target.attachToTarget", { targetId: target.targetId, flatten: true })).sessionId;

    /** @type {string[]} */
    const errors = [];
    browser.on("Runtime.exceptionThrown", ({ exceptionDetails }) => errors.push(JSON.stringify(exceptionDetails)));
    browser.on("Log.entryAdded", ({ entry }) => {
      // Network errors are expected while the member is unresponsive.
      if (entry.source !== "network") errors.push(`${entry.source}: ${entry.text}`);
    });
    for (const domain of ["Runtime", "Log", "Page", "Accessibility"]) await browser.call(`${domain}.enable`);

    /** @type {Site["screenshot"]} */
    const screenshot = async (name, size, scheme) => {
      await browser.setScreen(size, scheme);
      if (!directory) return;
      const { cssContentSize } = await browser.call("Page.getLayoutMetrics");
      const clip = { x: 0, y: 0, width: size.width, height: Math.min(cssContentSize.height, 4000), scale: 1 };
      const { data } = await browser.call("Page.captureScreenshot", { captureBeyondViewport: true, clip });
      writeFileSync(`${directory}/${name}.png`, Buffer.from(data, "base64"));
    };
    /** @type {Site["phalanx"]} */
    const phalanx = (...args) => execFileSync("nsenter", [...inside, program, ...args], { encoding: "utf8", env });
    await scenario.run({ browser, screenshot, phalanx });
    assert.deepEqual(errors, [], "the browser logged errors");
    console.log("ok   the browser logged no errors");
  } finally {
    clearTimeout(limit);
    // The lab stops its members, which removes the namespaces.
    for (const child of children) child.kill("SIGTERM");
    await Promise.all(children.map((child) => child.exitCode ?? child.signalCode ?? new Promise((done) => child.on("exit", done))));
    await remove(files);
  }
}

await main().catch((error) => {
  console.error(error);
  process.exitCode = 1;
});
