"""Replaces the stand-in for the postgres image with conda-forge's real servers.

A major upgrade needs two versions, and a Debian release has only one.
"""

import io
import os
import re
import subprocess
import tarfile
from pathlib import Path

from harness import images, lab, paths

MAJORS = ["16", "17"]
PROGRAMS = (
    "postgres initdb pg_ctl pg_isready psql pg_dump pg_dumpall pg_restore pg_amcheck vacuumdb"
)
SETPRIV = Path("/usr/bin/setpriv")
FILES = {
    "etc/passwd": "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n",
    "bin/gosu": f'#!/bin/sh\nshift\nexec {SETPRIV} --reuid 999 --regid 999 --clear-groups "$@"',
    "bin/start-postgres": (paths.ROOT / "tests/docs/examples/start-postgres").read_text(),
}


def prefix(major: str) -> Path:
    return paths.ROOT / "target/manual" / f"postgres-{major}"


def fetch() -> None:
    for major in MAJORS:
        if not (prefix(major) / "bin/postgres").exists():
            create = ["micromamba", "create", "-q", "-y", "-p", prefix(major), "-c", "conda-forge"]
            subprocess.run([*create, f"postgresql={major}"], check=True, timeout=900)


def layer(root: Path) -> bytes:
    """Keeps each file at its path on this machine, because that is compiled into the programs."""
    files = {root / "bin" / name for name in PROGRAMS.split()}
    files.add(SETPRIV)
    libraries = subprocess.check_output(["ldd", *files], text=True)
    files |= {Path(os.path.normpath(path)) for path in re.findall(r"(/\S+) \(0x", libraries)}
    files |= {root / f"lib/{name}.so" for name in ["plpgsql", "dict_snowball", "amcheck"]}
    for pattern in ["*.*", "extension", "timezonesets", "tsearch_data", "zoneinfo/UTC"]:
        files.update((root / "share").glob(pattern))

    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", dereference=True) as archive:
        for file in sorted(files):
            archive.add(file)
        # The server creates its socket here.
        archive.addfile(archive.gettarinfo("/tmp"))
    return data.getvalue()


def push() -> None:
    for major in MAJORS:
        settings = {
            "Env": [f"PATH={prefix(major)}/bin:/bin", f"PGDATA={images.DATA}"],
            "Cmd": ["start-postgres"],
            "StopSignal": "SIGINT",
            "Volumes": {images.DATA: {}},
        }
        layers = [images.layer(FILES), layer(prefix(major))]
        images.push_layers(lab.REGISTRY, f"postgres:{major}", layers, settings)
