"""A managed secret driver, whose value is the secret's `path` label."""

import base64
import json
import socketserver
from http.server import BaseHTTPRequestHandler


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        value = base64.b64encode(request["SecretLabels"]["path"].encode()).decode()
        body = json.dumps({"Value": value}).encode()

        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """The default needs a client address, which a Unix socket doesn't have."""


socketserver.ThreadingUnixStreamServer("/run/docker/plugins/vault.sock", Handler).serve_forever()
