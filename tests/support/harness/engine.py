"""Talks to one daemon, through Docker's API and through the command-line clients."""

import http.client
import json
import os
import socket
import struct
import subprocess
import threading
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from harness import paths

Json = Any
# The newest version that Debian 12's dockerd speaks.
API = "/v1.41"
IMAGE = "registry.internal:5000/library/busybox:latest"


class Refused(Exception):
    """The daemon or the client reported an error."""


def output_lines(stream: bytes) -> Iterator[tuple[str, str]]:
    """Yields the stream name and text of each line. A terminal's output has no frames."""
    streams = {"stdout": b"", "stderr": b""}
    while stream[:1] in (b"\1", b"\2"):
        number, size = struct.unpack(">BxxxI", stream[:8])
        streams["stdout" if number == 1 else "stderr"] += stream[8 : 8 + size]
        stream = stream[8 + size :]

    for name, data in {**streams, "raw": stream}.items():
        yield from ((name, line) for line in data.decode().splitlines())


@dataclass
class Engine:
    host: str
    deploys_with_shoal: bool = False
    timeout_s: int = 120
    poll_s: float = 0.3
    events: list[Json] = field(default_factory=list)

    def request(self, path: str, body: Json = None) -> http.client.HTTPResponse:
        url = urllib.parse.urlparse(self.host)
        timeout = None if path == "/events" else self.timeout_s
        connection = http.client.HTTPConnection(url.netloc or "localhost", timeout=timeout)
        if url.scheme == "unix":
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(timeout)
            connection.sock.connect(url.path)

        headers = {"Content-Type": "application/json"}
        if body is None:
            connection.request("GET", API + path)
        else:
            connection.request("POST", API + path, json.dumps(body), headers)
        response = connection.getresponse()
        if response.status >= 400:
            raise Refused(f"{path}: {response.status} {response.read().decode()}")
        return response

    def is_up(self) -> bool:
        try:
            return bool(self.get("/version"))
        except OSError:
            return False

    def get(self, path: str) -> Json:
        return json.load(self.request(path))

    def find(self, path: str, label: str) -> list[Json]:
        query = urllib.parse.urlencode({"all": 1, "filters": json.dumps({"label": [label]})})
        found = self.get(f"/{path}?{query}")
        return (found["Volumes"] if path == "volumes" else found) or []

    def follow_events(self) -> None:
        stream = self.request("/events")

        def follow() -> None:
            for line in stream:
                self.events.append(json.loads(line))

        threading.Thread(target=follow, daemon=True).start()

    def execute(self, container: str, script: str, *arguments: str) -> list[str]:
        options = {"Cmd": ["sh", "-c", script, "sh", *arguments], "AttachStdout": True}
        created = json.load(self.request(f"/containers/{container}/exec", options))
        stream = self.request(f"/exec/{created['Id']}/start", {}).read()
        return [line for _, line in output_lines(stream)]

    def docker(self, *arguments: str) -> str:
        return self.run(paths.DOCKER, list(arguments), {})

    def deploy(self, name: str, file: Path, variables: dict[str, str]) -> None:
        arguments = ["stack", "deploy", "--detach", "-c", str(file), name]
        if self.deploys_with_shoal:
            self.run(paths.SHOAL, [*arguments, "--swarm-rules"], variables)
        else:
            self.run(paths.DOCKER, arguments, variables)

    def run(self, client: Path, arguments: list[str], variables: dict[str, str]) -> str:
        done = subprocess.run(
            [client, "-H", self.host, *arguments],
            env={**os.environ, "IMAGE": IMAGE, **variables},
            capture_output=True,
            text=True,
            timeout=self.timeout_s,
        )
        if done.returncode:
            raise Refused(f"{' '.join(arguments)}: {done.stderr}")
        return done.stdout
