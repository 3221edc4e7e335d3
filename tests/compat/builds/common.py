"""Clients and image archives, for the suites that `run` starts."""

import contextlib
import os
import re
import runpy
import subprocess
import types
from pathlib import Path
from typing import Iterator

from harness import lab

HERE = Path(__file__).parent.resolve()
WORK = Path(os.environ["WORK"])
# The daemon's data and its log.
HOST_DIR = Path(os.environ["LAB_DIR"], "1")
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
def dockerd(store: str = "overlay2") -> Iterator[str]:
    """Runs a dockerd that has busybox, and yields its address. The other store is `containerd`."""
    options = ["--bridge", "none", "--iptables=false", "--ip6tables=false", "--ip-forward=false"]
    options += ["--feature", f"containerd-snapshotter={str(store == 'containerd').lower()}"]
    with lab.dockerd(WORK / f"dockerd-{store}.log", *options) as (address, _):
        must([*DOCKER, "-H", address, "load", "-i", WORK / "busybox.tar"])
        yield address
