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
from allowances import Allowances
from harness import debian, launch, paths
from harness.launch import SKIPPED
from scenarios import NEED_IPVS, SCENARIOS

HERE = Path(__file__).resolve().parent
LOGS = paths.LOGS / "swarm"
RECORDED = HERE / "recorded"
LIVE = LOGS / "swarm"
CLIENTS = ["docker-cli", "shoal-cli"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tests/compat/swarm/run",
        description=__doc__,
        epilog=(HERE / "help.txt").read_text(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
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


def observe(programs: Path, side: str, output: Path, names: list[str]) -> bool:
    output.mkdir(parents=True, exist_ok=True)
    for name in names:
        for old in output.glob(f"{name}.*"):
            old.unlink()

    command = [HERE / "observe.py", side, output, *names]
    return not names or launch.run_clean(command, programs, LOGS / f"{side}-logs")


def observe_swarm(programs: Path, names: list[str]) -> bool:
    native = [name for name in names if name not in NEED_IPVS]
    emulated = [name for name in names if name in NEED_IPVS]
    debian.unpack_dockerd()
    if emulated:
        hosts.fetch_iptables()
        subprocess.run([HERE / "guest", "fetch"], check=True)

    return observe(programs, "dockerd", LIVE, native) and observe(programs, "guest", LIVE, emulated)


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


def compare(arguments: argparse.Namespace, programs: Path) -> int:
    names = arguments.scenarios or list(SCENARIOS)
    sides = [LOGS / client for client in CLIENTS if arguments.client in (None, client)]

    if (arguments.live or arguments.record) and not observe_swarm(programs, names):
        return 1
    if arguments.record:
        for name in names:
            shutil.copy(LIVE / f"{name}.txt", RECORDED)
        return 0

    allowed = Allowances()
    problems = [*field_coverage.problems(), *allowed.disagreements()]
    if not arguments.again:
        with ThreadPoolExecutor() as pool:
            results = pool.map(lambda side: observe(programs, side.name, side, names), sides)
            if not all(list(results)):
                problems.append(f"a run on Shoal failed; the logs are in {LOGS}")

    problems += differences(LIVE if arguments.live else RECORDED, sides, names, allowed.allow)
    if arguments.live:
        stale = differences(RECORDED, [LIVE], names, lambda _: False)
        problems += [f"the recording is out of date: {line}" for line in stale]
    if not arguments.scenarios and not arguments.client:
        problems += allowed.unused()

    print(*problems, f"swarm: {len(names)} scenarios, {len(problems)} problems", sep="\n")
    return int(bool(problems))


def main() -> int:
    arguments = parse_arguments()
    if not paths.DOCKER.exists():
        print("swarm: skipped: needs a current docker CLI; run tests/compat/clients/docker")
        return SKIPPED

    with launch.programs(shoal=paths.SHOAL) as programs:
        return compare(arguments, programs)


if __name__ == "__main__":
    sys.exit(main())
