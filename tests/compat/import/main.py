#!/usr/bin/env python3
"""Moves a web service and PostgreSQL under load from Debian's dockerd to Shoal, and back.

    tests/compat/import/run [SCENARIO...]

By default it makes one round trip on one host. With SHOAL_LONG_TESTS=1, it runs every scenario in
scenarios.py on two hosts. Needs root. SHOAL_BIN names the binary.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
MANUAL = HERE.parents[1] / "docs/manual"
sys.dont_write_bytecode = True
sys.path.append(str(MANUAL))

import sandbox  # noqa: E402

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", sandbox.ROOT / "target")).resolve()


def save_logs(directory: Path) -> None:
    logs = TARGET / "test-logs/import"
    logs.mkdir(parents=True, exist_ok=True)
    for log in [*directory.glob("hosts/*/daemon.log"), *directory.glob("share/witness/*.log")]:
        shutil.copy(log, logs / f"{log.parent.name}-{log.name}")
    print(f"logs: {logs}")


def main() -> int:
    subprocess.run([MANUAL / "fetch-dockerd"], check=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="import-", dir="/var/tmp") as work:
        programs = Path(work, "bin")
        shutil.copytree(MANUAL / "bin", programs)
        shutil.copy(os.environ.get("SHOAL_BIN", TARGET / "debug/shoal"), programs / "shoal")
        shutil.copy(sandbox.ROOT / "target/clients/docker", programs)

        directory = Path(work, "sandbox")
        status = sandbox.run_script(HERE / "scenarios.py", directory, *sys.argv[1:])
        if status != 0:
            save_logs(directory)
        return status


if __name__ == "__main__":
    sys.exit(main())
