"""Builds an image from busybox and Debian's programs, and pushes it to the sandbox's registry."""

import io
import json
import os
import re
import subprocess
import tarfile
from pathlib import Path

import images
import lab
import sandbox

PACKAGES = "etcd-server etcd-client redis-server redis-tools libjemalloc2 liblzf1 libatomic1"


def fetch() -> Path:
    return lab.unpack("databases", PACKAGES.split())


def programs_layer(programs: list[str]) -> bytes:
    root = fetch()
    files = {root / "usr/bin" / program for program in programs}
    environment = {**os.environ, "LD_LIBRARY_PATH": lab.library_path(root)}
    libraries = subprocess.check_output(["ldd", *files], env=environment, text=True)
    files |= {Path(path) for path in re.findall(r"(/\S+) \(0x", libraries)}

    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", dereference=True) as archive:
        for file in sorted(files):
            archive.add(file, str(file).removeprefix(str(root)))
    return data.getvalue()


def push(image: str, programs: list[str]) -> None:
    layers = [images.layer({}), programs_layer(programs)]
    push_layers(image, layers, {"Env": ["PATH=/usr/bin:/bin"]})


def push_layers(image: str, layers: list[bytes], settings: dict) -> None:
    name, tag = image.split(":")
    repository = f"http://{sandbox.SWITCH}:5000/v2/library/{name}"
    config = {
        "architecture": images.ARCHITECTURE,
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [images.digest(layer) for layer in layers]},
    }

    manifest = {
        "schemaVersion": 2,
        "mediaType": images.OCI + "manifest.v1+json",
        "config": images.upload(repository, "config.v1+json", json.dumps(config).encode()),
        "layers": [images.upload(repository, "layer.v1.tar", layer) for layer in layers],
    }
    body = json.dumps(manifest).encode()
    images.send("PUT", f"{repository}/manifests/{tag}", body, manifest["mediaType"])
