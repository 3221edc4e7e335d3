"""Tests each database on a cluster of its own, with the stack file that the manual shows."""

import sys
from pathlib import Path

import database_image
from databases import DATABASES
from harness import launch, paths

HERE = Path(__file__).resolve().parent
GUIDE = paths.ROOT / "docs/how-to/run-clustered-software.md"


def main(names: list[str]) -> int:
    for name in names:
        if name not in DATABASES:
            sys.exit(f"clustered: unknown database `{name}`; choose from {', '.join(DATABASES)}")
        if (HERE / f"{name}.yml").read_text() not in GUIDE.read_text():
            sys.exit(f"clustered: {name}.yml differs from the file in {GUIDE.name}")

    database_image.fetch()
    with launch.programs(shoal=paths.SHOAL) as programs:
        results = [
            launch.run_clean([HERE / "steps.py", name], programs, paths.LOGS / "clustered" / name)
            for name in names
        ]
    print(f"clustered: {results.count(True)} passed, {results.count(False)} failed")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(DATABASES)))
