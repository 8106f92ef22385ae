"""A proxy in front of pebble that adds renewal information (RFC 9773) and faults, which Debian's pebble lacks.

Files in the working directory control it:
  hold    Drop the next response whose path contains this text, and rename the file to `held`.
  limit   Reject new orders with a rate limit of one day.
  window  Suggest this renewal window, in JSON.
"""
import base64, http.client, http.server, json, pathlib, ssl

hold, limit, window = map(pathlib.Path, ["hold", "limit", "window"])
replaced = set()
trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
trust.load_verify_locations("root.pem")


class Handler(http.server.BaseHTTPRequestHandler):
    def reply(self, status, headers, body):
        self.send_response(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def refuse(self, status, kind, headers=()):
        self.log_message("refused %s", kind)
        self.reply(status, headers, json.dumps({"type": "urn:ietf:params:acme:error:" + kind}).encode())

    def forward(self):
        body, added = self.rfile.read(int(self.headers.get("Content-Length", 0))), {}
        if self.path.startswith("/window/") and window.exists():
            return self.reply(200, [("Retry-After", "60")], b'{"suggestedWindow": %s}' % window.read_bytes())
        if self.path == "/dir":
            added = {"renewalInfo": f"https://{self.headers['Host']}/window"}
        if self.path == "/order-plz":
            if limit.exists():
                return self.refuse(429, "rateLimited", [("Retry-After", "86400")])
            if old := json.loads(base64.urlsafe_b64decode(json.loads(body)["payload"] + "==")).get("replaces"):
                if old in replaced:
                    return self.refuse(409, "alreadyReplaced")
                replaced.add(old)
                added = {"replaces": old}
        pebble = http.client.HTTPSConnection("192.0.2.200", 14000, context=trust)
        pebble.request(self.command, self.path, body, dict(self.headers))
        response = pebble.getresponse()
        body = response.read()
        if hold.exists() and hold.read_text() in self.path:
            hold.rename("held")
            return self.rfile.read()
        self.reply(response.status, response.getheaders(), json.dumps(json.loads(body) | added).encode() if added else body)

    do_GET = do_HEAD = do_POST = forward


server = http.server.socketserver.ThreadingTCPServer(("192.0.2.200", 14001), Handler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("server.pem")
server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
