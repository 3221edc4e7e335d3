"""A second application, whose versions can have a broken migration or a broken server."""

import os
import sys
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

VERSION = os.environ["VERSION"]


def migrate() -> None:
    """Records when this run is alive, so that the test can see two of them overlap."""
    line = f"{VERSION} {uuid.uuid4()}\n"
    with Path("/witness/migrations").open("a", buffering=1) as witness:
        for _ in range(25):
            witness.write(line)
            time.sleep(0.2)
    sys.exit(1 if VERSION == "bad-migration" else 0)


class Blog(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/deny":
            self.send_error(401)
            return
        if self.path == "/slow":
            time.sleep(1)

        body = f"Task: {VERSION}\n".encode()
        self.send_response_only(500 if VERSION == "bad-server" else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if sys.argv[1:] == ["migrate"]:
    migrate()
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("", 8000), Blog).serve_forever()
