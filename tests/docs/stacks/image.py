"""Pushes images of real programs to a registry, under the names that stack files use.

image.py REGISTRY ROOTFS.tar TRAEFIK: one layer with all programs of Debian's packages, and an image for
each; the program at TRAEFIK, if it is there, is a layer of its own.
"""

import hashlib
import io
import json
import os
import sys
import tarfile
import urllib.error
import urllib.parse
import urllib.request

# As the official image does it: the first start makes the database with the secret's password.
POSTGRES = """#!/bin/sh
set -eu
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA" /run/postgresql
    chown postgres "$PGDATA" /run/postgresql
    chmod 700 "$PGDATA"
    password=$(cat "${POSTGRES_PASSWORD_FILE:-/dev/null}")
    export password
    exec setpriv --reuid postgres --regid postgres --init-groups "$0" "$@"
fi
bin=/usr/lib/postgresql/15/bin
if ! [ -s "$PGDATA/PG_VERSION" ]; then
    printf %s "$password" >/tmp/password
    "$bin/initdb" -D "$PGDATA" --auth-host scram-sha-256 --pwfile /tmp/password >/dev/null
    rm /tmp/password
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec "$bin/postgres" -D "$PGDATA" -c listen_addresses='*'
"""
KIND = "application/vnd.oci.image."
PATH = "PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/lib/postgresql/15/bin"
IMAGES = {
    "library/postgres:15": {
        "Env": [PATH, "PGDATA=/var/lib/postgresql/data"],
        "Entrypoint": ["/usr/local/bin/start-postgres"],
        "Volumes": {"/var/lib/postgresql/data": {}},
    },
    "library/redis:7": {"Env": [PATH], "Cmd": ["redis-server"], "WorkingDir": "/data"},
    "library/nginx:1.22": {"Env": [PATH], "Cmd": ["nginx", "-g", "daemon off;"]},
    "prom/prometheus:v2.42.0": {
        "Env": [PATH],
        "Entrypoint": ["prometheus"],
        "Cmd": ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
    },
    "prom/alertmanager:v0.25.0": {
        "Env": [PATH],
        "Entrypoint": ["prometheus-alertmanager"],
        "Cmd": ["--config.file=/etc/prometheus/alertmanager.yml", "--storage.path=/alertmanager"],
    },
    "prom/node-exporter:v1.5.0": {"Env": [PATH], "Entrypoint": ["prometheus-node-exporter"]},
}
TRAEFIK = {"library/traefik:v3.7": {"Env": [PATH], "Entrypoint": ["/traefik"]}}
# What the packages lack: a start script, and no site that is in the way of others.
EXTRA = [
    ("usr/local/bin/start-postgres", POSTGRES.encode(), 0o755),
    ("etc/nginx/sites-enabled/.wh.default", b"", 0o644),
]


def layer(files):
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name, content, mode in files:
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), mode
            archive.addfile(entry, io.BytesIO(content))
    return data.getvalue()


def send(method, url, body=None, **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    return urllib.request.urlopen(urllib.request.Request(url, body, headers, method=method))


def blob(registry, name, content, size, digest):
    """Sends bytes or an open file."""
    answer = send("POST", f"{registry}/v2/{name}/blobs/uploads/", b"")
    to = urllib.parse.urljoin(registry, answer.headers["Location"])
    to += ("&" if "?" in to else "?") + urllib.parse.urlencode({"digest": digest})
    send("PUT", to, content, Content_Length=str(size), Content_Type="application/octet-stream")


def digest_of(file):
    return "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()


def has(registry, repository, tag):
    try:
        send("GET", f"{registry}/v2/{repository}/manifests/{tag}", Accept=KIND + "manifest.v1+json")
    except urllib.error.HTTPError:
        return False
    return True


def push(registry, name, config, base, added):
    repository, tag = name.split(":")
    if has(registry, repository, tag):
        return
    with open(base, "rb") as file:
        layers = [(digest_of(file), os.path.getsize(base))]
        file.seek(0)
        blob(registry, repository, file, layers[0][1], layers[0][0])
    layers.append((digest_of(io.BytesIO(added)), len(added)))
    blob(registry, repository, added, layers[1][1], layers[1][0])
    document = json.dumps({
        "architecture": "amd64",
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [digest for digest, _ in layers]},
    }).encode()
    digest = digest_of(io.BytesIO(document))
    blob(registry, repository, document, len(document), digest)
    manifest = json.dumps({
        "schemaVersion": 2,
        "mediaType": KIND + "manifest.v1+json",
        "config": {"mediaType": KIND + "config.v1+json", "digest": digest, "size": len(document)},
        "layers": [
            {"mediaType": KIND + "layer.v1.tar", "digest": digest, "size": size}
            for digest, size in layers
        ],
    }).encode()
    to = f"{registry}/v2/{repository}/manifests/{tag}"
    send("PUT", to, manifest, Content_Type=KIND + "manifest.v1+json")
    print(name)


def main(registry, rootfs, traefik):
    for name, config in IMAGES.items():
        push(registry, name, config, rootfs, layer(EXTRA))
    if os.path.exists(traefik):
        with open(traefik, "rb") as file:
            added = layer([("traefik", file.read(), 0o755)])
        for name, config in TRAEFIK.items():
            push(registry, name, config, rootfs, added)


main(*sys.argv[1:])
