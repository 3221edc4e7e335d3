"""Builds generated Dockerfiles here and with Debian's dockerd, and compares files and configuration.

  generated.py [COUNT [SEED]]

Debian 12 has BuildKit 0.8, so heredocs, --link, --parents, --exclude and patterns in variables are left
to the recorded cases. Both sides keep their cache, so that a wrong hit shows too.
"""

import random
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import BASE, OLD_DOCKER, call, dockerd, must, recorder, write

FILES = ["a.txt", "b.txt", "c.md", "d/e.txt", "d/f", "d/g/h.md", "d/g/.i", "j/a.txt"]
SOURCES = [".", "a.txt", "./b.txt", "d", "d/", "/d/g", "j", "*.txt", "d/?", "[a-c].*", "link", "a.txt j"]
TARGETS = ["/x/", "/x/y/", "./", "z/", "../up/", "/v${A:+w}/"]
IGNORED = ["*.md", "**/*.md", "d/g/*", "!d/g/h.md", "j/*", "/d/e.txt", "!c.md", "# a.txt", ""]
WORDS = ["a", "$A", "${B}", "${C:-c}", "${A:+$B}", "'$A x'", '"$B y"', r"\$A", r"a\ b", '"\\"q"', "é", "/", "$E"]
COMMANDS = ['echo "$A:$B:$C:$E" >>env', "rm -rf /x/*.txt z", "mkdir -p n/m && ln -sfn n/m s", "chmod 700 /home",
            "rm -rf /x && mkdir /x && echo >/x/new", "echo 1 >k && ln -f k l && chown 3:4 k", "mv /var /moved || :"]


def setting(rng: random.Random) -> str:
    def word() -> str:
        return "".join(rng.choices(WORDS, k=rng.randint(1, 3)))

    name, gap = rng.choice("ABE"), rng.choice([" ", " \\\n  ", " \\\n# note\n"])
    command = rng.choice(['["a", "$A"]', "a  b $A", "[]"])
    return rng.choice([
        f"ENV {name}={word()}{gap}F={word()}", f"env {name} {word()} {word()}", f"LABEL k{name}={word()}{gap}l={word()}",
        f"EXPOSE {rng.randint(1, 99)}{gap}100-102/udp", f"VOLUME /vol/{name}", f"CMD {command}", f"ENTRYPOINT {command}",
        'SHELL ["/bin/sh", "-ec"]', "STOPSIGNAL SIGINT", "HEALTHCHECK NONE", f"ONBUILD LABEL later={word()}",
        f"HEALTHCHECK --interval={rng.randint(1, 200)}s --retries=2 CMD {rng.choice(['a b', '[ -e x ]'])}",
        f"WORKDIR {rng.choice(['/w', 'sub', '/x/y', '..'])}",
    ])


def copy(rng: random.Random, stage: int) -> str:
    flags = rng.choice(["", "", "--chown=5 ", "--chown=5:6 ", "--chmod=755 "])
    if stage and rng.random() < 0.5:
        return f"COPY {flags}--from={rng.choice(['0', 's0'])} /{rng.choice(['first', 'first/*.txt'])} {rng.choice(TARGETS)}"
    if rng.random() < 0.15:
        return rng.choice([f"ADD all.tgz {rng.choice(TARGETS)}", f"COPY {flags}a.txt {rng.choice(['named', '/x'])}"])
    return f"{rng.choice(['COPY', 'ADD'])} {flags}{rng.choice(SOURCES)} {rng.choice(TARGETS)}"


def run(rng: random.Random) -> str:
    return "RUN " + rng.choice(COMMANDS + ["--mount=source=d,target=/home ls -A /home >seen",
                                           "--mount=type=tmpfs,target=/tmp touch /tmp/gone here"])


def dockerfile(rng: random.Random) -> str:
    can_run = rng.random() < 0.3
    base = "busybox" if can_run else "scratch"
    lines = ["ARG C=global"]
    for stage in range(rng.randint(1, 2)):
        lines += [f"FROM {rng.choice([base, 's0']) if stage else base} AS s{stage}", rng.choice(["ARG C", "ARG C=own"])]
        lines += [f"COPY d a.txt /{'second' if stage else 'first'}/"]
        for _ in range(rng.randint(2, 6)):
            kind = rng.random()
            lines.append(copy(rng, stage) if kind < 0.25 else run(rng) if kind < 0.5 and can_run else setting(rng))
    lines += rng.choice([[], ["USER 7:${G:-8}"]])
    return "\n".join(lines).replace("\n", rng.choice(["\n", "\r\n"]))


def make_context(rng: random.Random, folder: Path) -> None:
    write(folder, {name: name + rng.choice("112") for name in FILES})
    write(folder, {"Dockerfile": dockerfile(rng), ".dockerignore": "\n".join(rng.choices(IGNORED, k=3))})
    (folder / rng.choice(FILES)).chmod(rng.choice([0o600, 0o755]))
    (folder / "link").symlink_to(rng.choice(["a.txt", "d", "/j"]))
    must(["tar", "czf", "all.tgz", "d"], cwd=folder)


def result(client: list, context: Path, options: list[str]) -> dict:
    code, log = call([*client, "build", "-q", "--network=none", *options, context], env={"DOCKER_BUILDKIT": "1"})
    if code:
        return {"refused": log[-200:]}
    must([*client, "save", "-o", context.parent / "image.tar", log.strip()])
    document, tree = recorder.read_image(context.parent / "image.tar")
    image = recorder.describe((document, tree), BASE)
    # BuildKit 0.8 writes empty settings, and counts layers otherwise.
    config = {key: value for key, value in document["config"].items() if value}
    return {"files": image["files"], "deleted": image["deleted"], "config": config}


def compare(peer: list, seed: int) -> str:
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory() as top:
        context = Path(top, "context")
        make_context(rng, context)
        options = rng.choice([[], ["--build-arg", "C=given"], ["--label", "l=given"]])
        theirs, ours = result(peer, context, options), result(OLD_DOCKER, context, options)
        if theirs == ours or "refused" in theirs and "refused" in ours:
            return "refused" if "refused" in ours else "built"
        found = [line[:300] for line in recorder.differences(theirs, ours)]
        print(f"seed {seed}", (context / "Dockerfile").read_text(), *found[:5], "", sep="\n", flush=True)
        return "failed"


def compare_all(seeds: range) -> list[str]:
    with dockerd() as address, ThreadPoolExecutor(3) as pool:
        return list(pool.map(lambda seed: compare([*OLD_DOCKER, "-H", address], seed), seeds))


def main(count: int = 30, seed: int = 1) -> int:
    seeds = range(seed, seed + count)
    # A new dockerd now and then: it slows down as its cache grows.
    ends = [end for at in range(0, count, 100) for end in compare_all(seeds[at:at + 100])]
    print(f"generated: both sides refused {ends.count('refused')}")
    print(f"generated: {count - ends.count('failed')} passed, {ends.count('failed')} failed")
    return int("failed" in ends or ends.count("built") < count * 0.8)


sys.exit(main(*map(int, sys.argv[1:])))
