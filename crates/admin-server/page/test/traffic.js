// Servers and clients for the browser tests. Each ends after three minutes.
//
//   node traffic.js serve PORT...      HTTP. A file `down-ADDRESS` or `down-ADDRESS-PORT` makes it answer 503.
//   node traffic.js short VIP PORT     ten requests per second, each on a new connection
//   node traffic.js long VIP PORT      eight connections, each with a request per second
//   node traffic.js udp VIP PORT       one IPv6 flow, with a datagram per second

import { createSocket } from "node:dgram";
import { existsSync } from "node:fs";
import { Agent, createServer, get } from "node:http";
import process from "node:process";

const [, , role, ...words] = process.argv;
const [host = "", port = ""] = words;
setTimeout(() => process.exit(0), 180_000);

/** @param {Agent | false} agent */
function request(agent) {
  // The service may not exist yet.
  const stop = new AbortController();
  setTimeout(() => stop.abort(), 900);
  get({ host, port, agent, signal: stop.signal }, (response) => response.resume()).on("error", () => {});
}

if (role === "serve") {
  for (const port of words) {
    createServer(({ socket }, response) => {
      const file = `down-${socket.localAddress.replace("::ffff:", "")}`;
      response.statusCode = existsSync(file) || existsSync(`${file}-${port}`) ? 503 : 200;
      response.end("x".repeat(8000));
    }).listen(Number(port));
  }
} else if (role === "short") {
  setInterval(() => request(false), 100);
} else if (role === "long") {
  const agents = Array.from({ length: 8 }, () => new Agent({ keepAlive: true }));
  setInterval(() => agents.forEach(request), 1000);
} else {
  const socket = createSocket("udp6");
  setInterval(() => socket.send("query", Number(port), host, () => {}), 1000);
}
