"""Runs scenarios on one engine, inside a lab, and writes their facts to a directory.

observe.py {dockerd|guest|docker-cli|shoal-cli} OUTPUT SCENARIO...
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import facts
import hosts
from harness import lab
from harness.engine import Engine, Refused
from scenarios import SCENARIOS
from stack import Stack
from tool_views import progress

STARTERS = {
    "dockerd": hosts.start_dockerd,
    "guest": hosts.start_guest,
    "docker-cli": lambda machines: hosts.start_shoal(machines, deploys_with_shoal=False),
    "shoal-cli": lambda machines: hosts.start_shoal(machines, deploys_with_shoal=True),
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


def main(side: str, output: str, *names: str) -> int:
    machines = lab.Machines()
    engine = STARTERS[side](machines)
    hosts.prepare(machines, engine)
    with ThreadPoolExecutor(len(names)) as pool:
        results = list(pool.map(lambda name: run_scenario(engine, name, Path(output)), names))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
