"""Runs the cases on both engines, and reports the differences that differences.txt lacks."""

import os
import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import images
from cases import CASES, Case
from engine import Engine
from harness import lab

HERE = Path(__file__).parent
# Fewer facts than this mean that the probe itself is broken.
FACTS_MIN = 100


def allowed_differences(docker_major: int) -> list[re.Pattern[str]]:
    patterns = []
    for line in (HERE / "differences.txt").read_text().splitlines():
        if older := re.fullmatch(r"before (\d+): (.*)", line):
            line = older[2] if docker_major < int(older[1]) else ""
        if line and not line.startswith("#"):
            patterns.append(re.compile(line))
    return patterns


@contextmanager
def start_dockerd(work: Path) -> Iterator[Engine]:
    options = ["--iptables=false", "--ip-forward=false"]
    with lab.dockerd(work / "dockerd.log", *options) as (address, pid):
        yield Engine("docker", address, work, pid)


def differences(case: Case, docker: Engine, shoal: Engine) -> list[str]:
    theirs = docker.observe(case)
    ours = shoal.observe(case)
    if theirs is None or ours is None:
        outcomes = ["refused" if facts is None else "runs" for facts in (theirs, ours)]
        # This is reported even if both refuse, so that a mistake in a case can't pass unnoticed.
        return [f"{case.name} start: {' -> '.join(outcomes)}"]

    found = []
    for process, expected in sorted(theirs.items()):
        assert len(expected) >= FACTS_MIN, f"{case.name} {process}: only {len(expected)} facts"
        for name in sorted(expected.keys() | ours[process].keys()):
            values = [facts.get(name, "none") for facts in (expected, ours[process])]
            if values[0] != values[1]:
                found.append(f"{case.name} {process} {name}: {' -> '.join(values)}")
    return found


def without_unsupported(cases: list[Case], docker_major: int, work: Path) -> list[Case]:
    """Docker 20 asks for every capability, so `--privileged` fails if this machine lacks one."""
    last = int(Path("/proc/sys/kernel/cap_last_cap").read_text())
    everything = f"CapBnd:\t{(2 << last) - 1:016x}"
    if docker_major > 20 or everything in Path("/proc/self/status").read_text():
        return cases

    skipped = [case for case in cases if "--privileged" in case.options + case.exec_options]
    (work / "skipped").write_text(", ".join(case.name for case in skipped))
    return [case for case in cases if case not in skipped]


def main(work: Path, names: list[str]) -> int:
    if unknown := set(names) - {case.name for case in CASES}:
        sys.exit(f"isolation: no such case: {', '.join(unknown)}; see cases.py")
    cases = [case for case in CASES if not names or case.name in names]
    images.save(work / "images.tar", cases)

    shoal = Engine("shoal", os.environ["DOCKER_HOST"], work, os.getpid())
    with start_dockerd(work) as docker, ThreadPoolExecutor(4) as pool:
        shoal.prepare(work / "images.tar", "eth0")
        docker.prepare(work / "images.tar", "127.0.0.1")
        version = docker.docker("version", "-f", "{{.Server.Version}}").strip()
        major = int(version.split(".")[0])
        cases = without_unsupported(cases, major, work)
        results = list(pool.map(lambda case: differences(case, docker, shoal), cases))

    allowed = allowed_differences(major)
    failed = 0
    for found in results:
        unlisted = [line for line in found if not any(it.fullmatch(line) for it in allowed)]
        if unlisted:
            print(*unlisted, sep="\n")
            failed += 1
    print(f"isolation: {len(cases) - failed} passed, {failed} failed (Docker {version} -> Shoal)")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
