// The shop's front end. It forwards requests to `app`, and serves the totals on the WebSocket `/live`.
const http = require("http");
const { pipeline } = require("stream");
const { text } = require("stream/consumers");
const { WebSocketServer } = require("ws");

// The timeout closes idle connections before gunicorn does.
const app = { host: "app", port: 8000, agent: new http.Agent({ keepAlive: true, timeout: 1000 }) };

const server = http.createServer((request, response) => {
  if (request.url === "/health") return response.end();
  const headers = { "Content-Length": request.headers["content-length"] ?? 0 };
  const call = http.request({ ...app, method: request.method, path: request.url, headers }, (reply) => {
    response.writeHead(reply.statusCode, { "Content-Length": reply.headers["content-length"] });
    pipeline(reply, response, () => {});
  });
  call.on("error", (error) => {
    console.error(`app: ${error}, on a ${call.reusedSocket ? "reused" : "new"} connection`);
    response.statusCode = 502;
    response.end();
  });
  request.pipe(call);
});

// The message `bye` ends a WebSocket. Any other message is answered with the totals.
const sockets = new WebSocketServer({ server, path: "/live" });
sockets.on("connection", (socket) => {
  socket.on("error", console.error);
  socket.on("message", (message) => {
    if (String(message) === "bye") return socket.close(1000);
    const fail = () => socket.close(1011);
    http.get(app, (reply) => text(reply).then((totals) => socket.send(totals), fail)).on("error", fail);
  });
});

server.listen(3000);

if (process.env.GRACEFUL) {
  process.on("SIGTERM", () => {
    server.prependListener("request", (request, response) => response.setHeader("Connection", "close"));
    setInterval(() => {
      sockets.clients.forEach((socket) => socket.close(1001));
      server.getConnections((error, open) => open === 0 && process.exit());
    }, 100);
  });
} else {
  process.on("SIGTERM", () => server.close());
}
