// Polls a part of the API. Each part has its own pace, so that a large or slow response delays no other.

import { request } from "./http.js";

/**
 * @typedef {object} Pace
 * @property {number} min_ms the shortest pause between two requests
 * @property {number} max_ms the longest pause
 * @property {number} timeout_ms
 */

/** Within its pace, a pause is this multiple of the response time, which limits the page's share of the member's time. */
const BACKOFF_FACTOR = 10;

/** A response with a status other than 200. */
class Refusal extends Error {
  /** @param {{ status: number, text: string }} response */
  constructor({ status, text }) {
    super(status === 401 ? "this member does not accept the token" : text.startsWith("{") ? JSON.parse(text).error : `status ${status}`);
    this.status = status;
  }
}

/** @template T */
export class Feed {
  /**
   * The latest value. It is kept when a request fails.
   * @type {T | null}
   */
  value = null;
  /**
   * When the value arrived.
   * @type {Date | null}
   */
  at = null;
  /** Why the latest request failed, or empty. */
  error = "";
  /** True if the member wants a token. The feed then waits for `refresh`. */
  isUnauthorized = false;
  /** @type {string[]} */
  #paths = [];
  /** The Unix time at which the next request is due. */
  #due = 0;
  #timer = 0;
  /** The number of the latest request. Responses to earlier ones are ignored. */
  #round = 0;
  #isWaiting = false;

  /**
   * @param {Pace} pace
   * @param {(...bodies: string[]) => T} parse
   * @param {() => void} changed called after each response or failure
   */
  constructor(pace, parse, changed) {
    this.pace = pace;
    this.parse = parse;
    this.changed = changed;
  }

  /** True if the value may be outdated: a request has failed, or the page was hidden. */
  get isStale() {
    return this.error !== "" || Date.now() > this.#due + this.pace.timeout_ms;
  }

  /**
   * Polls these paths from now on, or nothing if there are none. Other paths than before discard the value.
   * @param {string[]} paths
   */
  follow(paths) {
    if (paths.join(" ") === this.#paths.join(" ")) return;
    this.#paths = paths;
    [this.value, this.at, this.error] = [null, null, ""];
    void this.refresh();
  }

  /** Polls now. */
  async refresh() {
    clearTimeout(this.#timer);
    const [round, begun] = [++this.#round, performance.now()];
    this.#isWaiting = this.#paths.length > 0;
    if (!this.#isWaiting) return;
    let pause = this.pace.min_ms;
    try {
      const responses = await Promise.all(this.#paths.map((path) => request({ path }, this.pace.timeout_ms)));
      if (round !== this.#round) return;
      const refused = responses.find(({ status }) => status !== 200);
      if (refused) throw new Refusal(refused);
      this.value = this.parse(...responses.map(({ text }) => text));
      [this.at, this.error, this.isUnauthorized] = [new Date(), "", false];
      pause = Math.max(pause, Math.min(this.pace.max_ms, BACKOFF_FACTOR * (performance.now() - begun)));
    } catch (error) {
      if (round !== this.#round) return;
      this.error = error instanceof Refusal ? error.message : "no response from this member";
      this.isUnauthorized = error instanceof Refusal && error.status === 401;
    }
    this.#isWaiting = false;
    this.#due = Date.now() + pause;
    this.schedule();
    this.changed();
  }

  /** Sets the timer for the next request, or clears it while the page is hidden. */
  schedule() {
    clearTimeout(this.#timer);
    if (document.hidden || this.#isWaiting || this.isUnauthorized) return;
    this.#timer = setTimeout(() => void this.refresh(), Math.max(0, this.#due - Date.now()));
  }
}
