"""Starts a suite's script inside a new lab, on the switch that connects the lab's machines."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness import paths

# The exit status that `./test` reports as a skipped stage.
SKIPPED = 77


@contextmanager
def programs(**binaries: Path) -> Iterator[Path]:
    """Yields the directory that comes first in the machines' PATH, with these binaries.

    They are copied, so that a build can't replace them under a running daemon.
    """
    for source in [paths.LAB, *binaries.values()]:
        if not os.access(source, os.X_OK):
            sys.exit(f"{source} is missing; run `./test` first, which builds it")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="shoal-programs-", dir="/var/tmp") as work:
        directory = Path(work, "bin")
        shutil.copytree(Path(__file__).with_name("bin"), directory)
        shutil.copy(paths.ROOT / "tests/support/wait.sh", directory)
        for name, source in {"lab": paths.LAB, **binaries}.items():
            shutil.copy(source, directory / name)
        yield directory


def run(
    command: list[str | Path],
    programs: Path,
    logs: Path,
    environment: dict[str, str] | None = None,
    **options: Any,
) -> subprocess.CompletedProcess:
    """Runs a Python script with its arguments, and saves the daemons' logs in `logs`."""
    variables = dict(environment or os.environ)
    variables["PATH"] = f"{paths.SERVERS}:{variables['PATH']}"
    variables["LAB_PROGRAMS"] = str(programs)

    # The lab must end with this process, even if that is killed.
    lab = ["setpriv", "--pdeathsig", "KILL", programs / "lab", "run", "--machines", "0"]
    script = ["lab", "exec", "switch", paths.ROOT / "tests/support/python", "-u", *command]
    return subprocess.run(
        [*lab, "--logs", logs, "--", *script],
        env=variables,
        stdin=subprocess.DEVNULL,
        umask=0o22,
        check=False,
        **options,
    )


def run_clean(command: list[str | Path], programs: Path, logs: Path) -> bool:
    """Like `run`, but hides the user's variables and home, which Docker's clients would read."""
    environment = {
        "PATH": paths.SYSTEM_PATH,
        "HOME": str(programs.parent),
        "SHOAL_BIN": str(paths.SHOAL),
        "CARGO_TARGET_DIR": str(paths.TARGET),
    }
    return run(command, programs, logs, environment).returncode == 0
