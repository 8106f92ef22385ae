"""Prints the notifications that mesh sends to port 9000. It replaces Slack, Discord or ntfy in a lab."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        print(message["content"], flush=True)
        self.send_response_only(204)
        self.end_headers()


HTTPServer(("", 9000), Webhook).serve_forever()
