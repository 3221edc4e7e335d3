"""Sends the same requests to Shoal and to Traefik, which read the same generated labels."""

import argparse
import json
import os
import sys
from pathlib import Path

import lab

TRAEFIK = Path(os.environ.get("TRAEFIK_BIN", lab.ROOT / "target/tools/traefik/bin/traefik"))
# The exit status that `./test` reports as a skipped stage.
SKIPPED = 77


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/compat/traefik/run", description=__doc__)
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
    script = Path(__file__).resolve().with_name("comparison.py")
    return int(not lab.run_isolated("traefik", script, options))


if __name__ == "__main__":
    sys.exit(main())
