"""Sends a request to one proxy, and collects what the client, task and auth server received."""

import gzip
import http.client
import json
import socket
import ssl
import zlib
from dataclasses import dataclass, field
from typing import BinaryIO

from harness.lab import NODES
from traffic import Request

ADDRESS = NODES["node1"]
# Header names in lower case, and other facts with a leading colon.
Message = dict[str, str]
NO_HANDSHAKE = 0
NO_RESPONSE = -1
# Traefik has only its self-signed default certificate.
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname = False
TLS.verify_mode = ssl.CERT_NONE


@dataclass
class Outcome:
    status: int
    client: Message = field(default_factory=dict)
    task: list[Message] = field(default_factory=list)
    auth: list[Message] = field(default_factory=list)


def encode(request: Request) -> bytes:
    headers = {"Host": request.host} | request.headers
    body = "b" * request.body_size
    if request.is_chunked:
        headers["Transfer-Encoding"] = "chunked"
        body = f"{len(body):x}\r\n{body}\r\n0\r\n\r\n"
    elif body:
        headers["Content-Length"] = str(len(body))

    lines = [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join([f"{request.method} {request.target} HTTP/1.1", *lines, "", body]).encode()


def decode(response: http.client.HTTPResponse) -> Outcome:
    seen = {name.lower(): response.getheader(name, "") for name in response.headers}
    body = response.read()
    if seen.get("content-encoding") == "gzip":
        body = gzip.decompress(body)

    is_short = len(body) < 100
    seen[":body"] = body.decode("latin-1") if is_short else f"CRC {zlib.crc32(body):x}"
    return Outcome(response.status, seen)


class Client:
    def __init__(self, ports: dict[str, int], journal: BinaryIO) -> None:
        self.ports = ports
        self.journal = journal
        self.idle: dict[tuple[str, str, str], socket.socket] = {}

    def connect(self, request: Request) -> socket.socket:
        address = (ADDRESS, self.ports[request.scheme])
        stream = socket.create_connection(address, 30, (request.client, 0))
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if request.scheme == "http":
            return stream
        return TLS.wrap_socket(stream, server_hostname=request.host)

    def completes_handshake(self, host: str) -> bool:
        """Sends no request, because that would count towards a rate limit."""
        try:
            self.connect(Request(host, "https")).close()
        except OSError:
            return False
        return True

    def exchange(self, request: Request) -> Outcome:
        key = (request.scheme, request.client, request.host)
        try:
            stream = self.idle.pop(key, None) or self.connect(request)
        except ssl.SSLError:
            return Outcome(NO_HANDSHAKE)

        stream.sendall(encode(request))
        response = http.client.HTTPResponse(stream, method=request.method)
        response.begin()
        outcome = decode(response)

        # A proxy that hasn't read the body may close the connection without notice.
        if response.will_close or request.body_size:
            stream.close()
        else:
            self.idle[key] = stream
        return outcome

    def send(self, request: Request) -> Outcome:
        try:
            outcome = self.exchange(request)
        except (OSError, EOFError, http.client.HTTPException) as error:
            outcome = Outcome(NO_RESPONSE, {":error": repr(error)})

        for role, seen in map(json.loads, self.journal.readlines()):
            (outcome.task if role == "task" else outcome.auth).append(seen)
        return outcome

    def close(self) -> None:
        while self.idle:
            self.idle.popitem()[1].close()
