"""Builds generated Dockerfiles with Shoal and with both of Docker's image stores, and compares the images.

  generated.py [COUNT [SEED]]

If the stores disagree, Shoal has to match `overlay2`, which never replaces a directory of the base image.
Shoal may build what that store refuses, but only with the other store's result, if that has one. All three
keep their caches, so that a wrong hit shows too.
"""

import collections
import random
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from common import DOCKER, SHOAL, WORK, call, dockerd, must, recorder
from grammar import BASE_DOCKERFILE, Generator

BASE_ARCHIVE = WORK / "base.tar"
# A dockerd slows down as its cache grows.
SEEDS_PER_DOCKERD = 100


@dataclass
class Peers:
    overlay2: list[str]
    containerd: list[str]
    base: tuple


def result(client: list[str], context: Path, options: list[str], tag: str, base: tuple) -> dict:
    code, log = call([*client, "build", "-q", "--network=none", "-t", tag, *options, context])
    if code:
        return {"refused": log[-300:]}

    archive = context.parent / "image.tar"
    must([*client, "image", "save", "-o", archive, tag])
    document, tree = recorder.read_image(archive)
    image = recorder.describe((document, tree), base)
    return {
        "platform": [document.get(key, "") for key in ("os", "architecture", "variant")],
        "files": image["files"],
        "deleted": image["deleted"],
        # Docker's stores differ in which empty settings they write.
        "config": {key: value for key, value in document["config"].items() if value},
    }


def judge(ours: dict, overlay2: dict, containerd: dict) -> str:
    if "refused" not in overlay2:
        return "failed" if ours != overlay2 else "built" if ours == containerd else "built, unlike containerd"
    if "refused" in ours:
        return "refused"
    return "more lenient" if "refused" in containerd or ours == containerd else "failed"


def compare(peers: Peers, seed: int) -> str:
    generator = Generator(random.Random(seed), seed)
    with tempfile.TemporaryDirectory() as top:
        context = Path(top, "context")
        generator.write_context(context)
        # Each client applies .dockerignore itself.
        clients = [SHOAL if seed % 2 else DOCKER, peers.overlay2, peers.containerd]
        ours, overlay2, containerd = (
            result(client, context, generator.options, f"generated:{seed}", peers.base) for client in clients
        )

        verdict = judge(ours, overlay2, containerd)
        if verdict == "failed":
            theirs = containerd if "refused" in overlay2 else overlay2
            found = [line[:400] for line in recorder.differences(theirs, ours)]
            inputs = [(context / name).read_text() for name in (".dockerignore", "Dockerfile")]
            print(f"seed {seed}: {' '.join(generator.options)}", *inputs, *found[:5], "", sep="\n", flush=True)
        return verdict


def compare_all(seeds: range) -> list[str]:
    with dockerd("overlay2") as first, dockerd("containerd") as second, ThreadPoolExecutor(3) as pool:
        overlay2, containerd = ([*DOCKER, "-H", address] for address in (first, second))
        if not BASE_ARCHIVE.exists():
            must([*overlay2, "build", "--network=none", "-t", "base", "-"], stdin=BASE_DOCKERFILE.encode())
            must([*overlay2, "save", "-o", BASE_ARCHIVE, "base"])
        for client in (SHOAL, overlay2, containerd):
            must([*client, "image", "load", "-i", BASE_ARCHIVE])

        peers = Peers(overlay2, containerd, recorder.read_image(BASE_ARCHIVE))
        return list(pool.map(lambda seed: compare(peers, seed), seeds))


def main(count: int = 12, seed: int = 1) -> int:
    seeds = range(seed, seed + count)
    verdicts = collections.Counter()
    for at in range(0, count, SEEDS_PER_DOCKERD):
        verdicts.update(compare_all(seeds[at:at + SEEDS_PER_DOCKERD]))

    failed = verdicts.pop("failed", 0)
    print("generated:", "; ".join(f"{number} {verdict}" for verdict, number in verdicts.most_common()))
    print(f"generated: {count - failed} passed, {failed} failed")
    return int(failed > 0 or verdicts["refused"] > count * 0.3)


sys.exit(main(*map(int, sys.argv[1:])))
