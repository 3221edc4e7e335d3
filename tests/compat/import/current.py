"""Starts situations.py in a new lab for each setup of Docker."""

import os
import sys
from pathlib import Path

from harness import debian, launch, paths
from rule import SETUPS
from situations import SITUATIONS


def main() -> int:
    arguments = sys.argv[1:]
    known = [situation.__name__ for situation in SITUATIONS]
    if unknown := set(arguments) - {*SETUPS, *known}:
        sys.exit(f"{min(unknown)} is neither a setup nor a situation; see --help")

    setups, names = ["containerd"], []
    if arguments or os.environ.get("SHOAL_LONG_TESTS"):
        setups = [name for name in arguments if name in SETUPS] or list(SETUPS)
        names = [name for name in arguments if name in known] or known

    status = 0
    with launch.programs(shoal=paths.SHOAL, docker=paths.PEERS / "bin/docker") as programs:
        os.environ["DOCKERD_ROOT"] = str(paths.PEERS)
        debian.unpack_dockerd()

        for setup in setups:
            logs = paths.LOGS / f"import-{setup}"
            command = [Path(__file__).resolve().with_name("situations.py"), setup, *names]
            if launch.run(command, programs, logs).returncode != 0:
                print(f"logs: {logs}")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
