"""Builds an image from busybox and Debian's programs, and pushes it to the lab's registry."""

import io
import os
import re
import subprocess
import tarfile
from pathlib import Path

from harness import debian, images, lab

PACKAGES = "etcd-server etcd-client redis-server redis-tools libjemalloc2 liblzf1 libatomic1"


def fetch() -> Path:
    return debian.unpack("databases", PACKAGES.split())


def programs_layer(programs: list[str]) -> bytes:
    root = fetch()
    files = {root / "usr/bin" / program for program in programs}
    environment = {**os.environ, "LD_LIBRARY_PATH": debian.library_path(root)}
    libraries = subprocess.check_output(["ldd", *files], env=environment, text=True)
    files |= {Path(path) for path in re.findall(r"(/\S+) \(0x", libraries)}

    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", dereference=True) as archive:
        for file in sorted(files):
            archive.add(file, str(file).removeprefix(str(root)))
    return data.getvalue()


def push(image: str, programs: list[str]) -> None:
    layers = [images.layer({}), programs_layer(programs)]
    images.push_layers(lab.REGISTRY, image, layers, {"Env": ["PATH=/usr/bin:/bin"]})
