"""Where the suites find the programs under test, and where they leave their logs."""

import os
import platform
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
STATIC_BUILD = TARGET / f"{platform.machine()}-unknown-linux-gnu/debug"

SHOAL = Path(os.environ.get("SHOAL_BIN", TARGET / "debug/shoal")).resolve()
WHOAMI = Path(os.environ.get("WHOAMI_BIN", STATIC_BUILD / "whoami")).resolve()
LAB = Path(os.environ.get("LAB_BIN", TARGET / "debug/lab")).resolve()
DOCKER = ROOT / "target/clients/conda/bin/docker"
DEBIAN_DOCKER = ROOT / "target/clients/docker"
PEERS = ROOT / "target/tools/peers"
SERVERS = ROOT / "target/tools/servers/usr/bin"
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

LOGS = TARGET / "test-logs"
