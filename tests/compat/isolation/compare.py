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


def allowed_differences() -> list[re.Pattern[str]]:
    lines = (HERE / "differences.txt").read_text().splitlines()
    return [re.compile(line) for line in lines if line and not line.startswith("#")]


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
        results = list(pool.map(lambda case: differences(case, docker, shoal), cases))

    allowed = allowed_differences()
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
