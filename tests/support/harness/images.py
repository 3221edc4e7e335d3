"""Pushes stand-ins for the public images that the manual uses to the lab's registry.

Each is a static busybox plus a few scripts. They imitate only as much of the real image as the
manual relies on, because the test is about Shoal's behaviour.
"""

import gzip
import hashlib
import io
import json
import platform
import shutil
import subprocess
import tarfile
import urllib.parse
import urllib.request
from pathlib import Path

OCI = "application/vnd.oci.image."
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
# PID 1 ignores signals that it has no handler for, so each stop would wait for its timeout.
SERVER = "#!/bin/sh\ntrap 'exit 0' TERM\ntrap : HUP\n{start} &\nwhile :; do wait; done\n"
DATA = "/var/lib/postgresql/data"
INITDB = f"head -c 2000000 /dev/urandom >{DATA}/base"
NGINX = {
    "bin/start": SERVER.format(start="httpd -f -h /usr/share/nginx/html"),
    "etc/nginx/nginx.conf": "events {}\n",
    "usr/share/nginx/html/index.html": "<title>Welcome to nginx!</title>\n",
}
NGINX_TAGS = ["latest", "alpine", "1.28", "1.29", "1.28-alpine", "1.29-alpine"]
POSTGRES = {
    "bin/start": SERVER.format(start=f"[ -e {DATA}/base ] || {INITDB}; sleep 1d"),
    "bin/pg_isready": f"#!/bin/sh\ntest -e {DATA}/base\n",
}
# The repository, its tags, the image's configuration and the files on top of busybox.
IMAGES = [
    ("busybox", ["latest"], {"Cmd": ["sh"]}, {}),
    ("nginx", NGINX_TAGS, {"Cmd": ["start"]}, NGINX),
    ("postgres", ["17"], {"Cmd": ["start"], "Volumes": {DATA: {}}}, POSTGRES),
]
# The registry is inside the lab, where the machine's proxy can't be reached.
CLIENT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def layer(files: dict[str, str]) -> bytes:
    busybox = Path(shutil.which("busybox"))
    applets = subprocess.check_output([busybox, "--list"], text=True).split()
    contents = {name: text.encode() for name, text in files.items()}
    contents["bin/busybox"] = busybox.read_bytes()
    contents.setdefault("etc/passwd", b"root:x:0:0:root:/:/bin/sh\n")
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in contents.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
        for applet in sorted(set(applets) - {"busybox"}):
            entry = tarfile.TarInfo(f"bin/{applet}")
            entry.type = tarfile.SYMTYPE
            entry.linkname = "busybox"
            archive.addfile(entry)
    return buffer.getvalue()


def digest(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


def send(method: str, url: str, body: bytes, media_type: str) -> str:
    """Returns the response's Location header."""
    request = urllib.request.Request(url, body, {"Content-Type": media_type}, method=method)
    with CLIENT.open(request, timeout=30) as response:
        return response.headers["Location"]


def upload(repository: str, kind: str, data: bytes) -> dict[str, str | int]:
    binary = "application/octet-stream"
    location = send("POST", f"{repository}/blobs/uploads/", b"", binary)
    url = urllib.parse.urljoin(repository, location)
    send("PUT", f"{url}&digest={digest(data)}", data, binary)
    return {"mediaType": OCI + kind, "digest": digest(data), "size": len(data)}


def push_all(registry: str) -> None:
    for name, tags, settings, files in IMAGES:
        repository = f"{registry}/v2/library/{name}"
        archive = layer(files)
        layers = [upload(repository, "layer.v1.tar+gzip", gzip.compress(archive, 1))]
        for tag in tags:
            config = {
                "architecture": ARCHITECTURE,
                "os": "linux",
                # The label gives each tag its own digest, so that an update replaces tasks.
                "config": {"Env": ["PATH=/bin"], "Labels": {"tag": tag}, **settings},
                "rootfs": {"type": "layers", "diff_ids": [digest(archive)]},
            }
            manifest = {
                "schemaVersion": 2,
                "mediaType": OCI + "manifest.v1+json",
                "config": upload(repository, "config.v1+json", json.dumps(config).encode()),
                "layers": layers,
            }
            body = json.dumps(manifest).encode()
            send("PUT", f"{repository}/manifests/{tag}", body, manifest["mediaType"])


def push_layers(registry: str, image: str, layers: list[bytes], settings: dict) -> None:
    name, tag = image.split(":")
    repository = f"{registry}/v2/library/{name}"
    config = {
        "architecture": ARCHITECTURE,
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [digest(layer) for layer in layers]},
    }

    manifest = {
        "schemaVersion": 2,
        "mediaType": OCI + "manifest.v1+json",
        "config": upload(repository, "config.v1+json", json.dumps(config).encode()),
        "layers": [upload(repository, "layer.v1.tar", layer) for layer in layers],
    }
    body = json.dumps(manifest).encode()
    send("PUT", f"{repository}/manifests/{tag}", body, manifest["mediaType"])
