#!/usr/bin/env python3
"""Installs Shoal on emulated Debian 13 hosts, and checks that it works in each environment.

    tests/machines/hosts/run [SCENARIO...]

The scenarios are the environments in environments.py, `maintenance` and `arm64`. Needs root.
SHOAL_BIN names a static x86-64 binary, and SHOAL_ARM64_TARBALL a release for arm64. Without them,
both are built first.
"""

import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
MANUAL = HERE.parents[1] / "docs/manual"
sys.dont_write_bytecode = True
sys.path.append(str(MANUAL))

import sandbox  # noqa: E402
from machines import SYSTEMS, TARGET, package  # noqa: E402
from scenarios import SCENARIOS  # noqa: E402

# The exit status that `./test` reports as a skipped stage.
SKIPPED = 77


def bootstrap(system: str) -> None:
    if status := subprocess.call([HERE / "bootstrap", system]):
        sys.exit(status)


def unpack_binary(tarball: Path, to: Path) -> None:
    with to.open("wb") as file:
        command = ["tar", "-xzOf", tarball, "--wildcards", "*/bin/shoal"]
        subprocess.run(command, stdout=file, check=True)
    to.chmod(0o755)


def cross_build() -> Path:
    bootstrap("toolchain")
    output = SYSTEMS / "cross/package"
    shutil.rmtree(output, ignore_errors=True)
    command = ["cargo", "xtask", "package", "--target", "aarch64-unknown-linux-gnu"]
    subprocess.run([HERE / "cross", *command], check=True)
    return next(output.glob("*.tar.gz"))


def prepare(work: Path, names: list[str]) -> None:
    bootstrap("guest")
    shutil.copytree(MANUAL / "bin", work / "bin")
    shoal = work / "bin/shoal"
    if binary := os.environ.get("SHOAL_BIN"):
        shutil.copy(binary, shoal)
    else:
        unpack_binary(package(work / "release"), shoal)

    if "arm64" in names:
        bootstrap("arm64")
        tarball = os.environ.get("SHOAL_ARM64_TARBALL") or cross_build()
        unpack_binary(Path(tarball), work / "shoal-arm64")


def run_scenario(work: Path, name: str) -> bool:
    directory = work / name
    started = time.monotonic()
    passed = sandbox.run_script(HERE / "scenarios.py", directory, name) == 0

    if not passed:
        logs = TARGET / "test-logs/hosts" / name
        logs.mkdir(parents=True, exist_ok=True)
        for log in [*directory.glob("*.log"), *directory.glob("hosts/*/daemon.log")]:
            shutil.copy(log, logs)
        print(f"logs: {logs}")

    verdict = "ok" if passed else "FAILED"
    print(f"{verdict:7} {name} ({time.monotonic() - started:.0f} s)", flush=True)
    return passed


def main() -> int:
    names = sys.argv[1:] or list(SCENARIOS)
    if unknown := [name for name in names if name not in SCENARIOS]:
        sys.exit(f"hosts: unknown scenario {unknown[0]}; use one of: {', '.join(SCENARIOS)}")
    if platform.machine() != "x86_64":
        print("hosts: skipped: needs an x86-64 machine")
        return SKIPPED

    os.environ["PATH"] += f":{TARGET}/tools/servers/usr/bin"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="hosts-", dir="/var/tmp") as work:
        prepare(Path(work), names)
        results = [run_scenario(Path(work), name) for name in names]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
