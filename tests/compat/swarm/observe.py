"""Runs scenarios on one engine, inside a sandbox, and writes their facts to a directory.

observe.py SANDBOX {dockerd|guest|docker-cli|shoal-cli} OUTPUT SCENARIO...
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import facts
import hosts
import sandbox
from engine import Engine, Refused
from scenarios import SCENARIOS
from stack import Stack
from tool_views import progress

STARTERS = {
    "dockerd": hosts.start_dockerd,
    "guest": hosts.start_guest,
    "docker-cli": lambda box: hosts.start_shoal(box, deploys_with_shoal=False),
    "shoal-cli": lambda box: hosts.start_shoal(box, deploys_with_shoal=True),
}


def run_scenario(engine: Engine, name: str, output: Path) -> bool:
    stack = Stack(engine, name)
    try:
        SCENARIOS[name](stack)
    except (Refused, TimeoutError) as error:
        report = output / f"{name}.failed"
        print(f"swarm: {output.name}: {error}; see {report}")
        facts.write(report, stack.facts | stack.look("failed", [progress]))
        if stack.services:
            stack.remove()
        return False

    facts.write(output / f"{name}.txt", stack.facts)
    return True


def main(directory: str, side: str, output: str, *names: str) -> int:
    box = sandbox.Sandbox(Path(directory))
    try:
        engine = STARTERS[side](box)
        hosts.prepare(box, engine)
        with ThreadPoolExecutor(len(names)) as pool:
            results = list(pool.map(lambda name: run_scenario(engine, name, Path(output)), names))
    finally:
        box.stop()
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
