// Controls Chromium over two pipes, with the Chrome DevTools Protocol.

import assert from "node:assert/strict";

/** @typedef {import('node:child_process').ChildProcess} ChildProcess */

export const PHONE = { width: 360, height: 740 };
export const DESKTOP = { width: 1280, height: 860 };
export const LAPTOP = { width: 1440, height: 900 };
export const WIDE = { width: 1920, height: 1080 };

/** @param {number} ms */
export const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

export class Browser {
  /** @type {Map<number, { done: (result: any) => void, failed: (error: Error) => void }>} */
  #waiting = new Map();
  /** @type {Map<string, (event: any) => void>} */
  #listeners = new Map();
  #buffer = "";
  #next = 1;
  /** @type {string | undefined} */
  session;

  /** @param {ChildProcess} child */
  constructor(child) {
    this.child = child;
    const decoder = new TextDecoder();
    child.stdio[4]?.on("data", (data) => {
      const messages = (this.#buffer + decoder.decode(data, { stream: true })).split("\0");
      this.#buffer = messages.pop() ?? "";
      for (const message of messages) this.#receive(JSON.parse(message));
    });
  }

  /** @param {any} message */
  #receive(message) {
    if (message.id === undefined) {
      this.#listeners.get(message.method)?.(message.params);
      return;
    }
    const waiting = this.#waiting.get(message.id);
    this.#waiting.delete(message.id);
    if (message.error) waiting?.failed(new Error(message.error.message));
    else waiting?.done(message.result);
  }

  /**
   * @param {string} event
   * @param {(event: any) => void} listener
   */
  on(event, listener) {
    this.#listeners.set(event, listener);
  }

  /**
   * @param {string} method
   * @param {object} [params]
   * @returns {Promise<any>}
   */
  call(method, params = {}) {
    const id = this.#next++;
    this.child.stdio[3]?.write(`${JSON.stringify({ id, method, params, sessionId: this.session })}\0`);
    return new Promise((done, failed) => this.#waiting.set(id, { done, failed }));
  }

  /**
   * Evaluates an expression in the page.
   * @param {string} expression
   * @returns {Promise<any>}
   */
  async value(expression) {
    const { result, exceptionDetails } = await this.call("Runtime.evaluate", { expression, returnByValue: true, awaitPromise: true });
    assert(!exceptionDetails, `${expression}: ${JSON.stringify(exceptionDetails)}`);
    return result.value;
  }

  /**
   * Returns the visible text of an element.
   * @param {string} selector
   * @returns {Promise<string>}
   */
  text(selector) {
    return this.value(`(document.querySelector(${JSON.stringify(selector)})?.innerText ?? "").replace(/\\s+/g, " ")`);
  }

  /**
   * Waits until an element's text matches.
   * @param {string} selector
   * @param {RegExp} expected
   * @param {number} [seconds]
   */
  async until(selector, expected, seconds = 30) {
    const end = Date.now() + seconds * 1000;
    let text = "";
    while (Date.now() < end) {
      text = await this.text(selector);
      if (expected.test(text)) {
        console.log(`ok   ${selector}: ${expected}`);
        return text;
      }
      await sleep(100);
    }
    throw new Error(`${selector} did not match ${expected} within ${seconds} s; its text is: ${text}`);
  }

  /**
   * @param {{ width: number, height: number }} size
   * @param {"light" | "dark"} scheme
   */
  async setScreen(size, scheme) {
    await this.call("Emulation.setDeviceMetricsOverride", { ...size, deviceScaleFactor: 1, mobile: size === PHONE });
    await this.call("Emulation.setEmulatedMedia", { features: [{ name: "prefers-color-scheme", value: scheme }] });
    const wide = await this.value("document.documentElement.scrollWidth");
    assert(wide <= size.width, `the page is ${wide} px wide on a screen of ${size.width} px`);
    // A table can overflow into the next column without widening the page.
    const clipped = await this.value(`[...document.querySelectorAll("table button")].filter((button) => button.checkVisibility()
      && button.getBoundingClientRect().right > button.closest("section").getBoundingClientRect().right + 1).length`);
    assert.equal(clipped, 0, `buttons are outside their section on a screen of ${size.width} px`);
    const blank = await this.value("document.documentElement.scrollHeight - Math.max(innerHeight, document.body.offsetHeight)");
    assert(blank <= 1, `the page scrolls ${blank} px beyond its content`);
  }

  /**
   * Presses a key.
   * @param {string} key
   * @param {string} [text]
   */
  async press(key, text) {
    const code = { Tab: 9, Enter: 13 }[key] ?? 0;
    const event = { key, code: key, windowsVirtualKeyCode: code, ...(text ? { text } : {}) };
    await this.call("Input.dispatchKeyEvent", { type: "keyDown", ...event });
    await this.call("Input.dispatchKeyEvent", { type: "keyUp", ...event });
  }

  /**
   * Clicks an element, as soon as it exists.
   * @param {string} selector
   */
  async click(selector) {
    await this.until(selector, /./);
    await this.value(`document.querySelector(${JSON.stringify(selector)}).click()`);
  }

  /**
   * Enters a client in the header's search, by keyboard.
   * @param {string} client
   */
  async search(client) {
    await this.value("document.getElementById('searched').focus()");
    await this.call("Input.insertText", { text: client });
    await this.press("Enter", "\r");
  }

  /**
   * Submits the open dialog, and closes it when the action has succeeded with this outcome.
   * @param {RegExp} outcome
   */
  async confirm(outcome) {
    await this.click("#do");
    await this.until("#outcome.good, #outcome.warn", outcome);
    await this.click("#close");
  }

  /**
   * Returns the addresses in tables that take more than one line.
   * @returns {Promise<string[]>}
   */
  brokenAddresses() {
    return this.value(`[...document.querySelectorAll("tbody th, tbody th *, .servers .state")].flatMap((cell) => [...cell.childNodes]).flatMap((node) => {
      const found = node.nodeType === Node.TEXT_NODE && /\\S*\\d[.:]\\S*\\d\\S*/.exec(node.data);
      if (!found) return [];
      const range = new Range();
      range.setStart(node, found.index);
      range.setEnd(node, found.index + found[0].length);
      return new Set([...range.getClientRects()].map(({ top }) => top)).size > 1 ? [found[0]] : [];
    })`);
  }

  /**
   * Opens a page, retrying until the server is up.
   * @param {string} url
   */
  async open(url) {
    for (let tries = 0; tries < 100; tries++) {
      const { errorText } = await this.call("Page.navigate", { url });
      if (!errorText) return;
      await sleep(200);
    }
    throw new Error(`cannot load ${url}`);
  }
}
