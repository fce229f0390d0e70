// HTTP requests to the member that served the page.

/**
 * A request. It is a GET unless it has a method.
 * @typedef {object} Call
 * @property {string} path
 * @property {"POST" | "PUT" | "DELETE"} [method]
 * @property {object} [body] sent as JSON
 * @property {string} [ifMatch] the `ETag` that the resource must still have
 */

/** The bearer token. It is kept only in memory, so that the browser never writes it to disk. */
let token = "";

/** @param {string} secret */
export function setToken(secret) {
  token = secret;
}

export const hasToken = () => token !== "";

/**
 * @param {Call} call
 * @param {number} timeout_ms
 */
export async function request({ path, method, body, ifMatch }, timeout_ms) {
  const stop = new AbortController();
  const timer = setTimeout(() => stop.abort(), timeout_ms);
  const headers = new Headers();
  if (token) headers.set("authorization", `Bearer ${token}`);
  if (body) headers.set("content-type", "application/json");
  if (ifMatch) headers.set("if-match", ifMatch);
  try {
    const answer = await fetch(path, { method: method ?? "GET", headers, body: body ? JSON.stringify(body) : null, cache: "no-store", signal: stop.signal });
    return { status: answer.status, etag: answer.headers.get("etag") ?? "", text: await answer.text() };
  } finally {
    clearTimeout(timer);
  }
}
