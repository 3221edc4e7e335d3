"""A web service that stores an order for `POST /NUMBER`, and lists all orders for `GET /`."""

import contextlib
import json
import os
import signal
import socketserver
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import psycopg2

PASSWORD = Path("/run/secrets/password").read_text().strip()


class Orders(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.query("select id from orders")

    def do_POST(self) -> None:
        self.query(f"insert into orders values ({int(self.path[1:])}) returning id")

    def query(self, statement: str) -> None:
        try:
            database = psycopg2.connect(host="db", user="postgres", password=PASSWORD)
            with contextlib.closing(database), database, database.cursor() as cursor:
                cursor.execute(statement)
                rows = [row[0] for row in cursor]
        except psycopg2.Error:
            self.send_error(503)
            return

        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(rows).encode())


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
socketserver.ThreadingTCPServer(("", 80), Orders).serve_forever()
