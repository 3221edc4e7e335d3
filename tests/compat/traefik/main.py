"""Sends the same requests to Shoal and to Traefik, which read the same generated labels."""

import argparse
import json
import os
import sys
from pathlib import Path

from harness import launch, paths
from harness.launch import SKIPPED

HERE = Path(__file__).resolve().parent
TRAEFIK = Path(os.environ.get("TRAEFIK_BIN", paths.ROOT / "target/tools/traefik/bin/traefik"))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="tests/compat/traefik/run",
        description=__doc__,
        epilog=(HERE / "help.txt").read_text(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, default=0, help="the first configuration (default: 0)")
    parser.add_argument("--count", type=int, default=50, help="configurations (default: 50)")
    parser.add_argument("--trace", help="write every request and result to this file, as JSON")
    arguments = parser.parse_args()
    if arguments.count < 1 or arguments.seed < 0:
        parser.error("--count must be at least 1, and --seed at least 0")
    if not TRAEFIK.exists():
        print("traefik: skipped: install micromamba and run `./test packages traefik`")
        return SKIPPED

    options = json.dumps(vars(arguments) | {"traefik": str(TRAEFIK.resolve())})
    with launch.programs(shoal=paths.SHOAL) as programs:
        command = [HERE / "comparison.py", options]
        return int(not launch.run_clean(command, programs, paths.LOGS / "traefik"))


if __name__ == "__main__":
    sys.exit(main())
