"""Finds the programs that a test needs, and runs a script in a sandbox of the manual's test."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import sandbox

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
SHOAL = Path(os.environ.get("SHOAL_BIN", TARGET / "debug/shoal")).resolve()
DOCKER = ROOT / "target/clients/conda/bin/docker"
LOGS = TARGET / "test-logs/swarm"


def wait_until(
    what: str, holds: Callable[[], object], timeout_s: float = 120, poll_s: float = 0.3
) -> None:
    deadline = time.monotonic() + timeout_s
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(poll_s)


def unpack(name: str, packages: list[str]) -> Path:
    """Unpacks Debian's packages below `target`, because installing them could start services."""
    root = ROOT / "target/swarm" / name
    if root.exists():
        return root

    root.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=root.parent) as work:
        download = ["apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", *packages]
        subprocess.run(download, cwd=work, check=True)
        for package in Path(work).glob("*.deb"):
            subprocess.run(["dpkg-deb", "-x", package, "root"], cwd=work, check=True)
        Path(work, "root").rename(root)
    return root


def library_path(*roots: Path) -> str:
    patterns = ["lib/*-linux-gnu", "usr/lib/*-linux-gnu"]
    return ":".join(str(path) for root in roots for it in patterns for path in root.glob(it))


def run_isolated(name: str, script: Path, *arguments: str) -> bool:
    """Runs `script DIRECTORY ARGUMENT...` in new namespaces, and keeps the daemons' logs."""
    LOGS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="swarm-", dir="/var/tmp") as top:
        work = Path(top)
        shutil.copytree(ROOT / "tests/docs/manual/bin", work / "bin")
        (work / "bin/shoal").symlink_to(SHOAL)
        directory = work / "sandbox"
        environment = {
            "PATH": f"{ROOT}/target/tools/servers/usr/bin:{sandbox.SYSTEM_PATH}",
            "PYTHONPATH": f"{HERE}:{ROOT}/tests/docs/manual:{ROOT}/tests/docs/clustered",
            "HOME": top,
            "SHOAL_BIN": str(SHOAL),
            "CARGO_TARGET_DIR": str(TARGET),
        }

        command = sandbox.isolated([sys.executable, "-Bu", script, directory, *arguments])
        try:
            done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, umask=0o22)
            return done.returncode == 0
        finally:
            sandbox.remove_cgroups(directory)
            for log in directory.glob("hosts/*/daemon.log"):
                shutil.copy(log, LOGS / f"{name}-{log.parent.name}.log")
