"""Tests each example on a cluster of its own."""

import sys
from pathlib import Path

import stand_ins
from harness import launch, paths


def main() -> int:
    known = sorted(path.parent.name for path in paths.ROOT.glob("examples/*/compose.yaml"))
    names = sys.argv[1:] or known
    for name in set(names) - set(known):
        sys.exit(f"examples: unknown example `{name}`; choose from {', '.join(known)}")

    stand_ins.fetch()
    script = Path(__file__).resolve().with_name("checks.py")
    with launch.programs(shoal=paths.SHOAL) as programs:
        results = [
            launch.run_clean([script, name], programs, paths.LOGS / "examples" / name)
            for name in names
        ]
    print(f"examples: {results.count(True)} passed, {results.count(False)} failed")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
