"""Makes the images that the tests of clients run: a static busybox under the names that they use.

  busybox.py save FILE NAME:TAG...      one image with these names, as `docker save` writes it
  busybox.py push URL                   the stand-ins for the public images that the tests pull
"""

import gzip
import hashlib
import io
import json
import platform
import shutil
import subprocess
import sys
import tarfile
import urllib.parse
import urllib.request

# Folders, users and groups are those of the image that docker-run/ was recorded with.
FOLDERS = "bin sbin usr usr/bin usr/sbin etc dev proc sys root var var/run home lib".split()
PASSWD = (b"root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/home:/bin/false\n"
          b"user:x:1000:1000::/home:/bin/sh\n")
GROUP = b"root:x:0:\nuser:x:1000:\nnogroup:x:65534:\n"
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CREATED, CREATED_S = "2023-11-14T22:13:20Z", 1700000000
OCI = "application/vnd.oci.image."
DOCKER = "application/vnd.docker."
LISTEN = """
import signal, socketserver, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
socketserver.UnixStreamServer("/run/docker/plugins/sshfs.sock", socketserver.BaseRequestHandler).serve_forever()
"""

HELLO = b"#!/bin/sh\necho\necho 'Hello from Docker!'\necho 'This image stands in for hello-world.'\n"
UHTTPD = {
    "usr/sbin/run_uhttpd": b"#!/bin/sh\ntrap exit TERM\nhttpd -f -p 80 -h /tmp &\nwait\n",
    "etc/config/uhttpd": b"# Read by bollard's tests of exec.\nconfig uhttpd main\n",
}
ALPINE = {"etc/passwd": PASSWD + b"postgres:x:70:70::/home:/bin/sh\n", "var/opt/.keep": b""}
# Names, configuration, further files.
STAND_INS = [
    (["busybox:latest"], {"Cmd": ["sh"]}, {}),
    (["alpine:3.10", "alpine:latest"], {"Cmd": ["/bin/sh"]}, ALPINE),
    (["hello-world:latest", "hello-world:linux"], {"Cmd": ["/hello"]}, {"hello": HELLO}),
    (["fussybeaver/uhttpd:latest"], {"Cmd": ["/usr/sbin/run_uhttpd"]}, UHTTPD),
]


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def descriptor(kind, data):
    return {"mediaType": OCI + kind, "size": len(data), "digest": digest(data)}


def add(archive, name, data=b"", mode=0o644, kind=tarfile.REGTYPE, link=""):
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode, entry.type, entry.linkname = len(data), mode, kind, link
    entry.mtime = CREATED_S
    archive.addfile(entry, io.BytesIO(data))


def layer(files):
    busybox = shutil.which("busybox")
    commands = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True)
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive, open(busybox, "rb") as program:
        for folder in FOLDERS:
            add(archive, folder, mode=0o755, kind=tarfile.DIRTYPE)
        add(archive, "tmp", mode=0o1777, kind=tarfile.DIRTYPE)
        add(archive, "bin/busybox", program.read(), 0o755)
        for command in commands.stdout.split():
            if command != "busybox":
                add(archive, "bin/" + command, mode=0o777, kind=tarfile.SYMTYPE, link="busybox")
        for name, text in {"etc/passwd": PASSWD, "etc/group": GROUP, **files}.items():
            add(archive, name, text, 0o755 if text.startswith(b"#!") else 0o644)
    return data.getvalue()


def image(settings, files):
    """Returns layer, configuration and manifest."""
    content = layer(files)
    config = json.dumps({
        "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
        "os": "linux",
        "created": CREATED,
        "config": {"Env": [PATH], **settings},
        "rootfs": {"type": "layers", "diff_ids": [digest(content)]},
        "history": [{"created": CREATED, "created_by": "busybox-static"}],
    }).encode()
    manifest = json.dumps({
        "schemaVersion": 2,
        "mediaType": OCI + "manifest.v1+json",
        "config": descriptor("config.v1+json", config),
        "layers": [descriptor("layer.v1.tar", content)],
    }).encode()
    return content, config, manifest


def save(path, *names, files=None):
    content, config, manifest = image({"Cmd": ["sh"]}, files or {})

    def place(blob):
        return "blobs/" + digest(blob).replace(":", "/")

    named = [{**descriptor("manifest.v1+json", manifest), "annotations": {"io.containerd.image.name": name}}
             for name in names]
    legacy = [{"Config": place(config), "RepoTags": names, "Layers": [place(content)]}]
    with tarfile.open(path, "w") as archive:
        for blob in (content, config, manifest):
            add(archive, place(blob), blob)
        add(archive, "oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
        add(archive, "index.json", json.dumps({"schemaVersion": 2, "manifests": named}).encode())
        add(archive, "manifest.json", json.dumps(legacy).encode())


def send(method, url, data, kind="application/octet-stream"):
    request = urllib.request.Request(url, data, {"Content-Type": kind}, method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as answer:
        return answer.headers


def plugin():
    """Returns layer, configuration and manifest of a plugin that only opens its socket."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name in ("lib", "lib64"):
            add(archive, name, mode=0o777, kind=tarfile.SYMTYPE, link="usr/" + name)
    content = gzip.compress(data.getvalue())
    config = json.dumps({
        "Interface": {"Socket": "sshfs.sock", "Types": ["docker.volumedriver/1.0"]},
        "Entrypoint": ["/usr/bin/python3", "-c", LISTEN],
        "Env": [{"Name": "DEBUG", "Settable": ["value"], "Value": "0"}],
        "Mounts": [{"Source": "/usr", "Destination": "/usr", "Type": "bind", "Options": ["ro"]}],
        "Network": {"Type": "host"},
        "rootfs": {"type": "layers", "diff_ids": [digest(data.getvalue())]},
    }).encode()
    manifest = json.dumps({
        "schemaVersion": 2,
        "mediaType": DOCKER + "distribution.manifest.v2+json",
        "config": {**descriptor("", config), "mediaType": DOCKER + "plugin.v1+json"},
        "layers": [{**descriptor("", content), "mediaType": DOCKER + "image.rootfs.diff.tar.gzip"}],
    }).encode()
    return content, config, manifest


def upload(registry, name, content, config, manifest):
    repository, tag = name.split(":")
    base = f"{registry}/v2/{repository}"
    for blob in (content, config):
        place = urllib.parse.urljoin(registry, send("POST", base + "/blobs/uploads/", b"")["Location"])
        send("PUT", f"{place}&digest={digest(blob)}", blob)
    send("PUT", f"{base}/manifests/{tag}", manifest, json.loads(manifest)["mediaType"])


def push(registry):
    for names, settings, files in STAND_INS:
        documents = image(settings, files)
        # A mirror is asked for the long name.
        for name in names + ["library/" + name for name in names if "/" not in name]:
            upload(registry, name, *documents)
    upload(registry, "vieux/sshfs:latest", *plugin())


if __name__ == "__main__":
    {"save": save, "push": push}[sys.argv[1]](*sys.argv[2:])
