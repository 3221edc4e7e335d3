"""Writes the cases' images as one `docker save` archive."""

import io
import json
import tarfile
from pathlib import Path

from cases import Case, Image
from harness import busybox


def name_of(case: Case) -> str:
    return f"probe:{case.name}" if case.image else "probe:latest"


def top_layer(image: Image) -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        busybox.add(archive, "probe", Path(__file__).with_name("probe").read_bytes(), 0o755)
        busybox.add(archive, "etc", mode=0o755, kind=tarfile.DIRTYPE)
        for name, text in image.files.items():
            busybox.add(archive, name, text.encode())
        for name, target in image.links.items():
            busybox.add(archive, name, mode=0o777, kind=tarfile.SYMTYPE, link=target)
    return data.getvalue()


def save(path: Path, cases: list[Case]) -> None:
    base, base_config, _ = busybox.image({}, {})
    images = {name_of(case): case.image or Image() for case in cases}

    manifest = []
    with tarfile.open(path, "w") as archive:
        busybox.add(archive, "base.tar", base)
        for number, (name, image) in enumerate(images.items()):
            layer = top_layer(image)
            config = json.loads(base_config)
            config["config"].update(image.config)
            config["rootfs"]["diff_ids"].append(busybox.digest(layer))
            config["history"].append({"created": busybox.CREATED, "created_by": name})

            busybox.add(archive, f"{number}.tar", layer)
            busybox.add(archive, f"{number}.json", json.dumps(config).encode())
            layers = ["base.tar", f"{number}.tar"]
            manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": layers})
        busybox.add(archive, "manifest.json", json.dumps(manifest).encode())
