"""Starts scenarios.py in a lab, with the scenarios that the command line names."""

import sys
from pathlib import Path

from harness import debian, launch, paths


def main() -> int:
    debian.unpack_dockerd()
    logs = paths.LOGS / "import"
    command = [Path(__file__).resolve().with_name("scenarios.py"), *sys.argv[1:]]
    with launch.programs(shoal=paths.SHOAL, docker=paths.DEBIAN_DOCKER) as programs:
        status = launch.run(command, programs, logs).returncode

    if status != 0:
        print(f"logs: {logs}")
    return status


if __name__ == "__main__":
    sys.exit(main())
