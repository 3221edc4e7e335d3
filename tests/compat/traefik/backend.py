"""Runs in every task: an application on ports 8001 and 8002, and an auth server on port 9000.

Each request is appended to a shared journal before it gets a response. The client sends one
request at a time, so the journal's new lines tell it exactly who received that request.
"""

import contextlib
import json
import os
import sys
import threading
import zlib
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

AUTH_PORT = 9000
JOURNAL = os.open("/shared/journal", os.O_WRONLY | os.O_APPEND)
Reply = tuple[int, dict[str, str], bytes]
TEXT = {"Content-Type": "text/plain"}
SESSIONS: dict[str, Reply] = {
    "alice": (200, {"Remote-User": "alice", "Remote-Groups": "ops", "Set-Cookie": "fresh=1"}, b""),
    "guest": (204, {}, b""),
    "expired": (302, {"Location": "https://login.test/?a=b", "Set-Cookie": "session="}, b""),
    "crash": (500, TEXT, b"backend: failed"),
}
DENIED: Reply = (401, TEXT | {"WWW-Authenticate": "Bearer", "X-Why": "unknown"}, b"backend: no")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1
    server: ThreadingTCPServer

    def handle(self) -> None:
        # A proxy may abandon a request in the middle of its body.
        with contextlib.suppress(ConnectionError, ValueError):
            super().handle()

    def read_body(self) -> bytes:
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))

        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body

    def reply(self, role: str) -> Reply:
        if role == "auth":
            return SESSIONS.get(self.headers.get("Cookie", "").removeprefix("session="), DENIED)

        size, kind = self.headers.get("X-Reply", "20 text/plain").split()
        headers = {"Content-Type": kind, "X-Powered-By": "echo"}
        if kind == "text/html":
            headers |= {"Vary": "Cookie", "X-Frame-Options": "SAMEORIGIN"}
        return 200, headers, b"backend:".ljust(int(size), b"x")

    def respond(self) -> None:
        port = self.server.server_address[1]
        role = "auth" if port == AUTH_PORT else "task"
        received = self.read_body()
        seen = {name.lower(): ", ".join(self.headers.get_all(name, [])) for name in self.headers}
        seen |= {
            ":server": f"{sys.argv[1]}:{port}",
            ":method": self.command,
            # `self.path` has its leading slashes merged.
            ":target": self.requestline.split()[1],
            ":body": f"{len(received)} bytes, CRC {zlib.crc32(received):x}",
        }
        os.write(JOURNAL, json.dumps([role, seen]).encode() + b"\n")

        status, headers, body = self.reply(role)
        self.send_response_only(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = do_DELETE = do_OPTIONS = respond


if __name__ == "__main__":
    # Readiness is checked on port 8001, so it opens last.
    for number in (AUTH_PORT, 8002, 8001):
        threading.Thread(target=ThreadingTCPServer(("", number), Handler).serve_forever).start()
    threading.Event().wait()
