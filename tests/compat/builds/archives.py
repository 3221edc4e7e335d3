"""Compares the files that Shoal and dockerd create from unusual tar archives.

If dockerd accepts an archive, Shoal must create the same files, except as listed in DIFFERENCES.
"""

import hashlib
import http.client
import io
import json
import os
import random
import socket
import sys
import tarfile
from collections.abc import Callable

from common import dockerd

USTAR, GNU, V7 = b"ustar\x0000", b"ustar  \0", b""
END = bytes(1024)
# The daemons add these to every container.
RUNTIME_FILES = {".", ".dockerenv", "dev", "etc", "proc", "sys"}


def entry(
    name: str,
    data: bytes = b"",
    kind: str = "0",
    link: str = "",
    mode: int = 0o755,
    owner: int = 0,
    size: int | None = None,
    magic: bytes = USTAR,
    prefix: bytes = b"",
    device: int = 0,
) -> bytes:
    header = bytearray(512)
    numbers = {
        100: mode,
        108: owner,
        116: owner,
        124: len(data) if size is None else size,
        136: 1000,
        329: device,
    }
    fields = {
        0: name.encode(),
        148: b" " * 8,
        156: kind.encode(),
        157: link.encode(),
        257: magic,
        345: prefix,
    }
    for at, value in (fields | {at: b"%07o" % number for at, number in numbers.items()}).items():
        header[at : at + len(value)] = value
    header[148:155] = b"%06o\0" % sum(header)
    return bytes(header) + data + bytes(-len(data) % 512)


def pax(records: str, kind: str = "x") -> bytes:
    """The records are separated by spaces, and `~` stands for `GNU.sparse.`."""
    lines = (
        f"{len(record) + 5:03} {record}\n" for record in records.replace("~", "GNU.sparse.").split()
    )
    return entry("pax", "".join(lines).encode(), kind)


def long(name: str, kind: str = "L") -> bytes:
    return entry("@LongLink", name.encode() + b"\0", kind, magic=GNU)


def symlink(name: str, target: str) -> bytes:
    return entry(name, kind="2", link=target)


FILE, DIR, INNER = entry("f", b"ab"), entry("d", kind="5"), entry("inner", b"in")
SPARSE = entry("f", b"1\n1\n2\n".ljust(512, b"\0") + b"ab")
LOWER = entry("low", kind="5") + entry("low/old", b"old") + symlink("alias", "low")
CASES = {
    "global header": pax("path=other uid=7 mtime=5 size=1", "g") + FILE,
    "global header after others": pax("path=other") + long("long") + pax("a=b", "g") + FILE,
    "two pax headers": pax("path=other uid=7") + pax("gid=8") + FILE,
    "repeated and empty records": pax("path=a path= uid=1 uid=+2") + FILE,
    "long name and pax": long("long") + pax("path=other") + FILE,
    "long link and pax": long("long", "K") + pax("linkpath=other") + symlink("l", "short"),
    "empty long name": long("long") + long("") + FILE,
    "larger pax size": pax("size=1024") + entry("f") + INNER,
    "smaller pax size": pax("size=0") + entry("f", INNER),
    "pax size before a long name": pax("size=1") + long("long") + FILE,
    **{
        f"type {kind} with a size": FILE + entry("e", INNER, kind, "f", device=1)
        for kind in "123456"
    },
    "old directory with a size": entry("d/", INNER, "\0"),
    "file with a slash": entry("d/", INNER),
    "file with a directory's mode": entry("f", b"ab", mode=0o40755),
    **{
        f"prefix {prefix} with {magic}": entry("f", magic=magic, prefix=prefix)
        for magic in (USTAR, GNU, V7)
        for prefix in (b"dir", b"123", b"1 2")
    },
    "sparse name alone": pax("~name=other ~size=9") + FILE,
    "unknown sparse format": pax("~major=0 ~name=other ~size=3 ~numblocks=1 ~map=1,2") + FILE,
    "sparse real size": pax("~name=other ~realsize=3 ~numblocks=1 ~map=1,2") + FILE,
    "two sparse maps": pax("~size=3 ~numblocks=1 ~offset=0 ~numbytes=2 ~map=1,2") + FILE,
    "two sparse sizes": pax("~major=1 ~minor=0 ~size=4 ~realsize=5") + SPARSE,
    "padded sparse version": pax("~major=01 ~minor=0 ~realsize=5") + SPARSE,
    "dots": entry("usr/../x")
    + entry("/../y")
    + entry(".//z/.")
    + entry("h", kind="1", link="a/../x"),
    "dots after a symlink": entry("d/e/f") + symlink("l", "d/e") + entry("l/../x"),
    "leading dots": entry("../x"),
    "hard link with other metadata": entry("f", mode=0o4755)
    + entry("h", kind="1", link="/f", mode=0o600, owner=7),
    "hard link to a symlink": FILE
    + symlink("l", "f")
    + entry("h", kind="1", link="l", mode=0o600, owner=7),
    "hard link to a replaced file": FILE + entry("h", kind="1", link="f") + entry("f", b"new"),
    "file over a symlink": FILE + symlink("l", "f") + entry("l", b"new"),
    "directory over a symlink": DIR + symlink("l", "d") + entry("l/", kind="5") + entry("l/f"),
    "file over a directory": DIR + entry("d/f") + entry("d"),
    "file over nested directories": DIR
    + entry("d/e", kind="5")
    + symlink("d", "other")
    + entry("other/e/f"),
    "absolute symlink": DIR + symlink("l", "/d") + entry("l/f"),
    "parent in a setgid directory": entry("d", kind="5", mode=0o2750, owner=7) + entry("d/e/f"),
    "file as the root": entry(".", INNER) + FILE,
    "entries after the end": FILE + END + INNER,
    "header without an entry": FILE + pax("path=other"),
    "time before 1970": pax("mtime=-5") + FILE,
}
LAYER_CASES = {
    "whiteout": entry("low/x/../.wh.old"),
    "whiteout with content": entry("low/.wh.old", INNER),
    "opaque directory": entry("low/new") + entry("low/.wh..wh..opq"),
    "whiteout device over a file": entry("low/old") + entry("low/old", kind="3"),
    "V7 device": entry("low/old", kind="3", magic=V7, device=1),
    "whiteout through a new symlink": entry("low", kind="5")
    + symlink("l", "low")
    + entry("l/.wh.old"),
    "opaque through a new symlink": entry("low", kind="5")
    + symlink("l", "low")
    + entry("l/.wh..wh..opq"),
    "opaque over a symlink": entry("alias", kind="5") + entry("alias/.wh..wh..opq"),
    "whiteout and directory": entry(".wh.low") + entry("low", kind="5"),
    "directory, file, directory": entry("low") + entry("low", kind="5"),
    "overlayfs attribute": pax("SCHILY.xattr.trusted.overlay.opaque=y") + entry("low", kind="5"),
}
# docs/reference/archives.md gives the reasons.
DIFFERENCES = {
    "leading dots",
    "parent in a setgid directory",
    "header without an entry",
    "time before 1970",
    "whiteout and directory",
    "overlayfs attribute",
    "hard link with other metadata, copied",
    "absolute symlink, copied",
}


def generate(seed: int) -> bytes:
    rng = random.Random(seed)
    records = (
        "path=p path=q/ path= linkpath=f uid=3 gid=4 mtime=9 size=2 ~name=s ~size=3 ~realsize=4 "
        "~major=0 ~minor=1"
    ).split() + ["~numblocks=1 ~map=0,2"]
    archive = FILE + DIR
    for _ in range(3):
        for kind in rng.choices("xxxgLK", k=rng.randrange(4)):
            archive += (
                long(rng.choice(["", "f", "d/g"]), kind)
                if kind in "LK"
                else pax(" ".join(rng.sample(records, 3)), kind)
            )
        kind = rng.choice("000\x001256")
        archive += entry(
            rng.choice(["a", "d/../b", "/d/c", "./e"]),
            b"ab" * (kind in "0\0"),
            kind,
            "f",
            rng.choice([0o644, 0o4711]),
            rng.randrange(2),
            2,
            rng.choice([USTAR, GNU, V7]),
        )
    return archive


class Refused(Exception):
    pass


class Daemon:
    """Each way of taking an archive is a method that returns a container with its files."""

    def __init__(self, address: str) -> None:
        self.path = address.removeprefix("unix://")

    def request(self, line: str, body: bytes = b"", kind: str = "x-tar") -> bytes:
        connection = http.client.HTTPConnection("localhost")
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.settimeout(120)
            connection.sock.connect(self.path)
            connection.request(*line.split(), body, {"Content-Type": f"application/{kind}"})
            response = connection.getresponse()
            content = response.read()
        if response.status >= 400 or b'"errorDetail"' in content:
            raise Refused(content[-200:])
        return content

    def create(self) -> str:
        config = json.dumps(
            {"Image": "case", "Cmd": ["none"], "HostConfig": {"NetworkMode": "none"}}
        )
        return json.loads(self.request("POST /containers/create", config.encode(), "json"))["Id"]

    def imported(self, archive: bytes) -> str:
        self.request("POST /images/create?fromSrc=-&repo=case", archive + END)
        return self.create()

    def loaded(self, archive: bytes) -> str:
        self.request("POST /images/load", archive + END)
        return self.create()

    def layer(self, archive: bytes) -> str:
        return self.loaded(image(archive))

    def copied(self, archive: bytes) -> str:
        container = self.imported(LOWER)
        self.request(
            f"PUT /containers/{container}/archive?path=/low&noOverwriteDirNonDir=1", archive + END
        )
        return container

    def context(self, archive: bytes, step: bytes = b"COPY . /to/") -> str:
        self.request(
            "POST /build?t=case&nocache=1",
            entry("Dockerfile", b"FROM scratch\n" + step) + archive + END,
        )
        return self.create()

    def added(self, archive: bytes) -> str:
        return self.context(entry("a.tar", archive + END), b"ADD a.tar /to/")

    def files(self, way: Callable, archive: bytes) -> set[tuple]:
        container = way(self, archive)
        exported = tarfile.open(
            fileobj=io.BytesIO(self.request(f"GET /containers/{container}/export"))
        )
        self.request(f"DELETE /containers/{container}")
        return {
            describe(exported, item)
            for item in exported
            if item.name.split("/")[0] not in RUNTIME_FILES
        }


def describe(archive: tarfile.TarFile, item: tarfile.TarInfo) -> tuple:
    file = archive.getmember(item.linkname) if item.islnk() else item
    content = (archive.extractfile(file).read(), file.mtime) if file.isfile() else file.linkname
    return (
        item.name,
        file.isfile() or file.type,
        oct(file.mode & 0o7777),
        file.uid,
        file.gid,
        file.devmajor,
        content,
    )


def image(upper: bytes, manifest_name: str = "manifest.json") -> bytes:
    layers = {hashlib.sha256(layer).hexdigest(): layer for layer in (LOWER + END, upper + END)}
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{name}" for name in layers]}
    config = json.dumps({"os": "linux", "config": {}, "rootfs": rootfs}).encode()
    config_name = hashlib.sha256(config).hexdigest()
    manifest = json.dumps(
        [{"Config": config_name, "RepoTags": ["case:latest"], "Layers": list(layers)}]
    ).encode()
    return b"".join(
        entry(*file) for file in {**layers, config_name: config, manifest_name: manifest}.items()
    )


def compare(peer: Daemon, name: str, way: Callable, archive: bytes) -> str:
    try:
        theirs = peer.files(way, archive)
    except Refused:
        return "refused"
    try:
        ours = Daemon(os.environ["DOCKER_HOST"]).files(way, archive)
    except Refused as error:
        ours = {error.args}

    if ours == theirs:
        return "equal"
    if {name, f"{name}, {way.__name__}"} & DIFFERENCES:
        return "listed"
    print(f"{name}, {way.__name__}")
    print(f"  Docker: {theirs - ours!s:.300}\n  Shoal:  {ours - theirs!s:.300}", flush=True)
    return "failed"


def main(count: int = 0, seed: int = 1) -> int:
    ways = (Daemon.imported, Daemon.layer, Daemon.copied, Daemon.added, Daemon.context)
    checks = [(name, way, archive) for name, archive in CASES.items() for way in ways]
    checks += [(name, Daemon.layer, archive) for name, archive in LAYER_CASES.items()]
    checks += [
        (name, Daemon.loaded, symlink("here", ".") + image(FILE) + image(INNER, name))
        for name in ("/manifest.json", "a/../manifest.json", "here/manifest.json")
    ]
    checks += [
        (f"seed {number}", Daemon.layer, generate(number)) for number in range(seed, seed + count)
    ]

    with dockerd() as address:
        ends = [compare(Daemon(address), *check) for check in checks]
    print(f"archives: dockerd refused {ends.count('refused')}, {ends.count('listed')} are listed")
    print(f"archives: {ends.count('equal')} passed, {ends.count('failed')} failed")
    return int("failed" in ends or ends.count("equal") < len(ends) / 2)


sys.exit(main(*map(int, sys.argv[1:])))
