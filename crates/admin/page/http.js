// HTTP requests to the member that served the page.

/**
 * Sends a GET request, or a POST request if `order` is given.
 * @param {string} path
 * @param {number} timeout_ms
 * @param {object} [order]
 */
export async function request(path, timeout_ms, order) {
  const stop = new AbortController();
  const timer = setTimeout(() => stop.abort(), timeout_ms);
  const post = order && { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(order) };
  try {
    const answer = await fetch(path, { cache: "no-store", signal: stop.signal, ...post });
    return { status: answer.status, text: await answer.text() };
  } finally {
    clearTimeout(timer);
  }
}
