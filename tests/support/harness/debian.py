"""Unpacks Debian's packages below `target`, because installing them could start services."""

import subprocess
import tempfile
from pathlib import Path

from harness import paths


def unpack(name: str, packages: list[str]) -> Path:
    root = paths.ROOT / "target/swarm" / name
    if root.exists():
        return root

    root.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=root.parent) as work:
        download = ["apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", *packages]
        subprocess.run(download, cwd=work, check=True)
        for package in Path(work).glob("*.deb"):
            subprocess.run(["dpkg-deb", "-x", package, "root"], cwd=work, check=True)
        Path(work, "root").rename(root)
    return root


def unpack_dockerd() -> None:
    subprocess.run([paths.ROOT / "tests/support/tools/dockerd"], check=True)


def library_path(*roots: Path) -> str:
    patterns = ["lib/*-linux-gnu", "usr/lib/*-linux-gnu"]
    return ":".join(str(path) for root in roots for it in patterns for path in root.glob(it))
