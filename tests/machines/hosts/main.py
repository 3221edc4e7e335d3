"""Prepares the systems and binaries, and runs each scenario in a lab of its own."""

import os
import platform
import shutil
import subprocess
import sys
import time
from pathlib import Path

from harness import launch, paths
from harness.launch import SKIPPED
from machines import SYSTEMS, package
from scenarios import SCENARIOS

HERE = Path(__file__).resolve().parent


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


def prepare(programs: Path, names: list[str]) -> None:
    bootstrap("guest")
    shoal = programs / "shoal"
    if binary := os.environ.get("SHOAL_BIN"):
        shutil.copy(binary, shoal)
    else:
        unpack_binary(package(programs.parent / "release"), shoal)

    if "arm64" in names:
        bootstrap("arm64")
        tarball = os.environ.get("SHOAL_ARM64_TARBALL") or cross_build()
        unpack_binary(Path(tarball), programs / "shoal-arm64")


def run_scenario(programs: Path, name: str) -> bool:
    logs = paths.LOGS / "hosts" / name
    started = time.monotonic()
    passed = launch.run([HERE / "scenarios.py", name], programs, logs).returncode == 0
    if not passed:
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

    with launch.programs() as programs:
        prepare(programs, names)
        results = [run_scenario(programs, name) for name in names]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
