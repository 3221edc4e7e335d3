"""Builds stand-ins for public images from Debian 13's packages, with the originals' users."""

import io
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from harness import images, lab, paths

ROOT = paths.ROOT / "target/examples/debian"
PACKAGES = (
    "base-files,libc-bin,gosu,miniflux,postgresql-17,etcd-server,etcd-client,"
    "prometheus,prometheus-alertmanager,prometheus-node-exporter"
)
POSTGRES = "usr/lib/postgresql/17"
ENVIRONMENT = [
    f"PATH=/{POSTGRES}/bin:/usr/sbin:/usr/bin:/bin",
    f"PGDATA={images.DATA}",
    "LISTEN_ADDR=0.0.0.0:8080",
]
USERS = {"root": 0, "postgres": 999, "nobody": 65534}
OWNERS = {"prometheus": "nobody", "alertmanager": "nobody", "var/run/postgresql": "postgres"}
# The repository, its programs, its other files, and the image's configuration.
IMAGES = {
    "miniflux/miniflux": (["usr/bin/miniflux"], [], {"Cmd": ["miniflux"], "User": "nobody"}),
    "postgres": (
        [f"{POSTGRES}/bin/*", "usr/*bin/gosu"],
        [f"{POSTGRES}/lib/[!l]*.so", "usr/share/postgresql/17", "usr/share/zoneinfo/UTC"],
        {"Cmd": ["start-postgres"], "StopSignal": "SIGINT", "Volumes": {images.DATA: {}}},
    ),
    "quay.io/coreos/etcd": (["usr/bin/etcd", "usr/bin/etcdctl"], [], {}),
    "prom/prometheus": (
        ["usr/bin/prometheus"],
        [],
        {"Entrypoint": ["prometheus"], "User": "nobody"},
    ),
    "prom/alertmanager": (
        ["usr/bin/prometheus-alertmanager"],
        ["usr/share/prometheus/alertmanager/*.tmpl"],
        {"Entrypoint": ["prometheus-alertmanager"], "User": "nobody"},
    ),
    "prom/node-exporter": (
        ["usr/bin/prometheus-node-exporter"],
        [],
        {"Entrypoint": ["prometheus-node-exporter"], "User": "nobody"},
    ),
}


def fetch() -> None:
    if ROOT.exists():
        return

    partial = ROOT.with_suffix(".part")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    command = ["unshare", "--mount", "mmdebstrap", "--variant=extract", f"--include={PACKAGES}"]
    subprocess.run([*command, "trixie", partial], stdin=subprocess.DEVNULL, check=True, timeout=900)
    partial.rename(ROOT)


def matches(patterns: list[str]) -> set[str]:
    return {f"/{path.relative_to(ROOT)}" for pattern in patterns for path in ROOT.glob(pattern)}


def layer(programs: list[str], others: list[str]) -> bytes:
    files = matches(programs + others)
    for program in matches(programs):
        # This fails for a static program, which needs no libraries.
        command = ["chroot", ROOT, "ld.so", "--list", program]
        libraries = subprocess.run(command, capture_output=True, text=True).stdout
        files.update(re.findall(r"/\S+", libraries))

    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", dereference=True) as archive:
        for file in sorted(files):
            archive.add(f"{ROOT}{file}", file)
        for directory, owner in OWNERS.items():
            entry = archive.gettarinfo(ROOT / "usr", directory)
            entry.uid = entry.gid = USERS[owner]
            archive.addfile(entry)
    return data.getvalue()


def push(image: str) -> str:
    """Pushes the image's stand-in to the lab's registry, and returns its name there."""
    repository = image.split(":")[0]
    programs, others, settings = IMAGES[repository]
    files = {
        "etc/passwd": "".join(f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in USERS.items()),
        "bin/start-postgres": Path(__file__).with_name("start-postgres").read_text(),
    }
    layers = [images.layer(files), layer(programs, others)]
    # This replaces the manual's stand-in of the same name, which would win over a local tag.
    images.push_layers(lab.REGISTRY, image, layers, {"Env": ENVIRONMENT, **settings})
    return f"registry.internal:5000/library/{image}"
