"""Clients and image archives, for the suites that `run` starts."""

import contextlib
import os
import re
import runpy
import subprocess
import tempfile
import time
import types
from pathlib import Path
from typing import Iterator

HERE = Path(__file__).parent.resolve()
WORK = Path(os.environ["WORK"])
SHOAL = [os.environ["SHOAL_BIN"], "-H", os.environ["DOCKER_HOST"]]
DOCKER = [os.environ["CLIENTS"] + "/conda/bin/docker"]
# It has no buildx, and speaks to BuildKit through POST /build.
OLD_DOCKER = [os.environ["CLIENTS"] + "/docker"]

# The program that recorded the cases also reads and compares images.
recorder = types.SimpleNamespace(**runpy.run_path(str(HERE / "dockerfiles/make")))
BASE = recorder.read_image(WORK / "busybox.tar")


def call(words: list, cwd: Path | None = None, env: dict | None = None, stdin: bytes = b"") -> tuple[int, str]:
    """Returns the exit code and all output, without colours."""
    done = subprocess.run(words, cwd=cwd, env={**os.environ, **(env or {})}, input=stdin, timeout=300,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return done.returncode, re.sub(r"\x1b\[[0-9;]*m", "", done.stdout.decode(errors="replace"))


def must(words: list, **options) -> str:
    code, output = call(words, **options)
    assert code == 0, f"{words}: exit code {code}\n{output}"
    return output


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@contextlib.contextmanager
def dockerd() -> Iterator[str]:
    """Runs a dockerd that has busybox, and yields its address. DOCKERD names another script than `dockerd`."""
    with tempfile.TemporaryDirectory() as top, open(WORK / "dockerd.log", "w") as log:
        daemon = subprocess.Popen([os.environ.get("DOCKERD", HERE / "dockerd"), f"{top}/sock"], stderr=log)
        address, deadline = f"unix://{top}/sock", time.monotonic() + 60
        try:
            while call([*OLD_DOCKER, "-H", address, "load", "-i", WORK / "busybox.tar"])[0]:
                assert daemon.poll() is None and time.monotonic() < deadline, f"no dockerd: see {log.name}"
                time.sleep(0.1)
            yield address
        finally:
            daemon.kill()
            daemon.wait()
