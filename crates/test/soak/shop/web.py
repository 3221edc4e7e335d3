"""The soak test's web tier, which stores orders in PostgreSQL through a connection pool.

Like most applications, it sets no timeout on a query. It replaces a connection that fails, but one
that hangs keeps its place in the pool.
"""

import os
import queue
import signal
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2
from psycopg2.extensions import connection as Connection

POOL_SIZE = 2
PASSWORD = Path("/run/secrets/password").read_text()
RELEASE = Path("/version").read_text() + " " + Path("/run/secrets/motto").read_text()

pool: queue.Queue[Connection | None] = queue.Queue()


def connect() -> Connection:
    return psycopg2.connect(
        host="db", user="postgres", password=PASSWORD, connect_timeout=2, gssencmode="disable"
    )


def execute(connection: Connection, sql: str, values: tuple[str, ...]) -> list[str]:
    with connection, connection.cursor() as cursor:
        cursor.execute(sql, values)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def query(sql: str, *values: str) -> list[str]:
    if os.environ["POOL"] == "0":
        with closing(connect()) as own:
            return execute(own, sql, values)

    connection = pool.get(timeout=2)
    try:
        if connection is not None:
            try:
                return execute(connection, sql, values)
            except psycopg2.Error:
                connection.close()
                connection = None

        connection = connect()
        return execute(connection, sql, values)
    finally:
        pool.put(connection)


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(None if self.path == "/about" else "select name from orders")

    def do_POST(self) -> None:
        self.respond("insert into orders values (%s) on conflict do nothing", self.path[1:])

    def respond(self, sql: str | None, *values: str) -> None:
        try:
            status, lines = 200, [RELEASE, *query(sql, *values)] if sql else [RELEASE]
        except (psycopg2.Error, queue.Empty) as error:
            status, lines = 500, [repr(error)]

        body = "\n".join(lines).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


for _ in range(POOL_SIZE):
    pool.put(None)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("", 8000), Shop).serve_forever()
