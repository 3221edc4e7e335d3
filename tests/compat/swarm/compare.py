"""Compares stacks on Shoal with the same stacks on Docker Swarm, by default as recorded."""

import argparse
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import facts
import field_coverage
import hosts
import lab
from allowances import Allowances
from scenarios import NEED_IPVS, SCENARIOS

RECORDED = lab.HERE / "recorded"
LIVE = lab.LOGS / "swarm"
CLIENTS = ["docker-cli", "shoal-cli"]
# The exit status that `./test` reports as a skipped stage.
SKIPPED = 77


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/compat/swarm/run", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"default: {' '.join(SCENARIOS)}")
    parser.add_argument("--client", choices=CLIENTS, help="deploy on Shoal with this client only")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--live", action="store_true", help="run Swarm too")
    mode.add_argument("--record", action="store_true", help="only run Swarm, and save its facts")
    mode.add_argument("--again", action="store_true", help="judge the last run's facts again")

    arguments = parser.parse_args()
    if unknown := set(arguments.scenarios) - SCENARIOS.keys():
        parser.error(f"no such scenario: {', '.join(unknown)}")
    return arguments


def observe(side: str, output: Path, names: list[str]) -> bool:
    output.mkdir(parents=True, exist_ok=True)
    for name in names:
        for old in output.glob(f"{name}.*"):
            old.unlink()
    return not names or lab.run_isolated(side, lab.HERE / "observe.py", side, str(output), *names)


def observe_swarm(names: list[str]) -> bool:
    native = [name for name in names if name not in NEED_IPVS]
    emulated = [name for name in names if name in NEED_IPVS]
    subprocess.run([lab.ROOT / "tests/compat/builds/dockerd", "fetch"], check=True)
    hosts.fetch_iptables()
    if emulated:
        subprocess.run([lab.HERE / "guest", "fetch"], check=True)

    return observe("dockerd", LIVE, native) and observe("guest", LIVE, emulated)


def differences(
    swarm: Path, sides: list[Path], names: list[str], allow: Callable[[str], bool]
) -> Iterator[str]:
    """Yields each difference once, however many subjects have it."""
    found = defaultdict(list)
    for file in (side / f"{name}.txt" for side in sides for name in names):
        if not file.exists():
            yield f"{file.parent.name} {file.stem}: the scenario didn't finish"
            continue
        if not (swarm / file.name).exists():
            yield f"{file.stem} isn't recorded; run `tests/compat/swarm/run --record {file.stem}`"
            continue

        theirs = facts.read(swarm / file.name)
        ours = facts.read(file)
        for key in sorted(key for key in theirs | ours if theirs.get(key) != ours.get(key)):
            subject, fact = key
            change = f"{fact}: {theirs.get(key, 'none')} -> {ours.get(key, 'none')}"
            line = f"{file.parent.name} {subject} {change}"
            if not allow(line):
                found[change].append(line)

    for first, *others in found.values():
        yield f"{first} (and {len(others)} more)" if others else first


def main() -> int:
    arguments = parse_arguments()
    names = arguments.scenarios or list(SCENARIOS)
    sides = [lab.LOGS / client for client in CLIENTS if arguments.client in (None, client)]
    if not lab.DOCKER.exists():
        print("swarm: skipped: needs a current docker CLI; install micromamba and run `./test`")
        return SKIPPED

    if (arguments.live or arguments.record) and not observe_swarm(names):
        return 1
    if arguments.record:
        for name in names:
            shutil.copy(LIVE / f"{name}.txt", RECORDED)
        return 0

    allowed = Allowances()
    problems = [*field_coverage.problems(), *allowed.disagreements()]
    if not arguments.again:
        with ThreadPoolExecutor() as pool:
            if not all(list(pool.map(lambda side: observe(side.name, side, names), sides))):
                problems.append(f"a run on Shoal failed; the logs are in {lab.LOGS}")

    problems += differences(LIVE if arguments.live else RECORDED, sides, names, allowed.allow)
    if arguments.live:
        stale = differences(RECORDED, [LIVE], names, lambda _: False)
        problems += [f"the recording is out of date: {line}" for line in stale]
    if not arguments.scenarios and not arguments.client:
        problems += allowed.unused()

    print(*problems, f"swarm: {len(names)} scenarios, {len(problems)} problems", sep="\n")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
