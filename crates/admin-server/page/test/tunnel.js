// Forwards a local port to a Unix socket, like `ssh -L PORT:SOCKET`: node tunnel.js PORT SOCKET

import { connect, createServer } from "node:net";
import process from "node:process";

const [, , port, socket] = process.argv;
createServer((client) => {
  const member = connect({ path: socket ?? "" });
  // Either side may close the connection at any time.
  for (const [from, to] of /** @type {const} */ ([[client, member], [member, client]])) {
    from.on("error", () => to.destroy());
    from.pipe(to);
  }
}).listen(Number(port), "127.0.0.1");
