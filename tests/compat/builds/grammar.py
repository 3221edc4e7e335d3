"""Generates Dockerfiles, contexts and options by combining the flags of each instruction."""

import os
import random
from dataclasses import dataclass, field
from pathlib import Path

from common import must, write

# The image `base`, which has what a copy can damage: users, symlinks and unusual directories.
BASE_DOCKERFILE = """FROM busybox
RUN echo user:x:1000:1001::/home/user:/bin/sh >>/etc/passwd && echo staff:x:1001: >>/etc/group \\
 && mkdir -p /app/d /private /real/lib /x /tmp && chmod 1777 /tmp && chmod 750 /private \\
 && chown -R 1000:1001 /app && echo old >/app/a.txt && echo image >/etc/hostname \\
 && mkdir /shared && chgrp 1001 /shared && chmod 2775 /shared \\
 && ln -s real/lib /linked && ln -s /nowhere /dangling && ln -s ../real /x/g
"""

FILES = ["a.txt", "b.txt", "c.md", "d/e.txt", "d/f", "d/g/h.md", "d/g/.i", "j/a.txt", "j/k/l.txt"]
SOURCES = [
    ".",
    "a.txt",
    "./b.txt",
    "d",
    "d/",
    "/d/g",
    "j",
    "*.txt",
    "d/?",
    "[a-c].*",
    "link",
    "a.txt j",
    "*/*.txt",
]
DIRECTORIES = [
    "/x/",
    "/x/y/",
    "./",
    "z/",
    "../up/",
    "/v${A:+w}/",
    "/",
    "/app/",
    "/app/d/",
    "/tmp/",
    "/private/n/",
    "/linked/",
    "/dangling/",
    "/etc/",
    "/shared/n/m/",
]
NAMES = ["named", "/x", "/app", "/app/a.txt", "/linked", "/dangling", "/tmp/new"]
IGNORED = [
    "*.md",
    "**/*.md",
    "d/g/*",
    "!d/g/h.md",
    "j/*",
    "/d/e.txt",
    "!c.md",
    "# a.txt",
    "",
    "**.md",
    "d/**.txt",
    "**/**.md",
    "j/**",
    "!j/k",
    "**/k",
    "*/?",
    "d/[ef]*",
    "!**/*.txt",
    "d/**/h.md",
]
EXCLUDED = ["*.md", "g", "**/*.txt", "**.md", "k/*"]
OWNERS = ["5", "5:6", "user", "user:staff", "root", "0:staff", "1000:1001"]
MODES = ["755", "600", "0644", "u+x", "go-r", "a=rX"]
PLATFORMS = [
    "linux/amd64",
    "linux/arm64",
    "linux/amd64/v3",
    "linux/arm/7",
    "linux/arm",
    "linux/arm/v6",
    "linux/arm64/v8",
    "linux/aarch64",
    "linux/386",
]
WORDS = [
    "a",
    "$A",
    "${B}",
    "${C:-c}",
    "${A:+$B}",
    "'$A x'",
    '"$B y"',
    r"\$A",
    r"a\ b",
    '"\\"q"',
    "é",
    "/",
    "$E",
]
COMMANDS = [
    'echo "$A:$B:$C:$E" >>/tmp/env',
    "rm -rf /tmp/*.txt /app/z",
    "mkdir -p /tmp/n/m && ln -sfn n/m /tmp/s",
    "touch /app/own || touch /tmp/denied",
    "rm -rf /app/d && mkdir /app/d && echo >/app/d/new || :",
    "cd /tmp && echo 1 >k && ln -f k l && chown 3:4 k || :",
    "mv /var /moved || :",
    "echo step >/etc/hostname || :",
    "id >/tmp/id$(id -u)",
]
# Each mount, and a command that records what the step sees of it.
MOUNTS = [
    ("source=d,target=/m", "ls -A /m"),
    ("type=bind,source=a.txt,target=/m/file", "cat /m/file"),
    ("type=bind,source=j,target=/m,rw", "touch /m/new; ls -A /m"),
    ("type=bind,from=base,source=/app,target=/m", "stat -c '%u %a %n' /m /m/*"),
    ("type=tmpfs,target=/m", "touch /m/gone; ls -A /m"),
    ("type=cache,target=/m,id=$ID", "stat -c '%u %g %a' /m"),
    ("type=cache,target=/m,id=$ID,uid=1000,gid=7,mode=700,sharing=locked", "stat -c '%u %g %a' /m"),
    ("type=secret,id=token", "stat -c '%u %a' /run/secrets/token; cat /run/secrets/token"),
    ("type=secret,id=token,target=/m/token,uid=1000,mode=440", "stat -c '%u %a' /m/token"),
    ("type=secret,id=token,env=TOKEN", 'echo "${TOKEN-unset}"; ls /run/secrets'),
    ("type=ssh", 'echo "${SSH_AUTH_SOCK-unset}"'),
]


@dataclass
class Generator:
    rng: random.Random
    seed: int
    options: list[str] = field(default_factory=list)

    def maybe(self, share: float, text: str) -> str:
        return text if self.rng.random() < share else ""

    def setting(self) -> str:
        rng = self.rng

        def word() -> str:
            return "".join(rng.choices(WORDS, k=rng.randint(1, 3)))

        name, gap = rng.choice("ABE"), rng.choice([" ", " \\\n  ", " \\\n# note\n"])
        command = rng.choice(['["a", "$A"]', "a  b $A", "[]", '[""]'])
        return rng.choice(
            [
                f"ENV {name}={word()}{gap}F={word()}",
                f"env {name} {word()} {word()}",
                f"LABEL k{name}={word()}{gap}l={word()}",
                f"EXPOSE {rng.randint(1, 99)}{gap}100-102/udp",
                f"VOLUME /vol/{name}",
                f"CMD {command}",
                f"ENTRYPOINT {command}",
                'SHELL ["/bin/sh", "-ec"]',
                f"STOPSIGNAL {rng.choice(['SIGINT', 'SIGRTMAX-1', 'rtmin+2'])}",
                "HEALTHCHECK NONE",
                f"ONBUILD LABEL later={word()}",
                "EXPOSE ${PORT:-80}",
                f"HEALTHCHECK --interval={rng.randint(1, 200)}s --retries=2 "
                f"CMD {rng.choice(['a b', '[ -e x ]'])}",
                f"WORKDIR {rng.choice(['/w', 'sub', '/x/y', '..', '/app', '/linked'])}",
                "ARG TARGETPLATFORM TARGETVARIANT\nLABEL platform=$TARGETPLATFORM:$TARGETVARIANT",
            ]
        )

    def copy(self, stage: int) -> str:
        rng = self.rng
        flags = self.maybe(0.5, "--link ") + self.maybe(0.3, f"--chown={rng.choice(OWNERS)} ")
        flags += self.maybe(0.2, f"--chmod={rng.choice(MODES)} ")
        target = rng.choice(DIRECTORIES)
        kind = rng.random()
        if kind < 0.1:
            return f"ADD {flags}all.tgz {target}"
        if kind < 0.2:
            return f"COPY {flags}a.txt {rng.choice(NAMES)}"
        if kind < 0.25:
            return f"COPY {flags}<<END {target}here\n$C text\nEND"
        if kind < 0.35:
            # Docker doesn't apply --exclude to a source that is a file, and Shoal does.
            flags += f"--exclude={rng.choice(EXCLUDED)}"
            return f"COPY {flags} {rng.choice(['.', 'd', 'j/'])} {target}"
        if stage and kind < 0.6:
            flags += f"--from={rng.choice(['0', 's0'])}"
            return f"COPY {flags} /{rng.choice(['first', 'first/*.txt'])} {target}"
        return f"{rng.choice(['COPY', 'COPY', 'ADD'])} {flags}{rng.choice(SOURCES)} {target}"

    def run(self) -> str:
        if self.rng.random() < 0.5:
            return "RUN " + self.rng.choice(COMMANDS)
        mount, probe = self.rng.choice(MOUNTS)
        mount = mount.replace("$ID", f"{self.seed}-{self.rng.randrange(1000)}")
        # Secrets aren't part of a step's cache key, so the seed is.
        return f"RUN --mount={mount} ({probe}) >/tmp/seen{self.seed}-$(id -u) 2>/dev/null || :"

    def dockerfile(self, is_foreign: bool) -> str:
        rng = self.rng
        can_run = rng.random() < 0.7
        own = "--platform=$BUILDPLATFORM " if is_foreign else ""
        foreign = ["--platform=$BUILDPLATFORM ", "--platform=$TARGETPLATFORM ", "", ""]
        # If the build has no --platform, only Shoal applies this flag of `FROM scratch`.
        foreign += ["--platform=linux/arm/v6 "] * is_foreign
        base = f"{own}base" if can_run else f"{rng.choice(foreign)}scratch"

        lines = ["ARG C=global"]
        for stage in range(rng.randint(1, 2)):
            lines += [f"FROM {rng.choice([base, 's0']) if stage else base} AS s{stage}"]
            lines += [
                rng.choice(["ARG C", "ARG C=own"]),
                f"COPY d a.txt /{'second' if stage else 'first'}/",
            ]
            if can_run and rng.random() < 0.3:
                lines += ["USER user", f"WORKDIR {rng.choice(['/app', '/made'])}"]
            for _ in range(rng.randint(2, 5)):
                kind = rng.random()
                lines.append(
                    self.copy(stage)
                    if kind < 0.45
                    else self.run()
                    if kind < 0.65 and can_run
                    else self.setting()
                )
        lines += rng.choice([[], ["USER 7:${G:-8}"]])
        text = "\n".join(lines) + "\n"
        return text if "<<" in text else text.replace("\n", rng.choice(["\n", "\r\n"]))

    def write_context(self, folder: Path) -> None:
        rng = self.rng
        platform = self.maybe(0.3, rng.choice(PLATFORMS))
        self.options = rng.choice([[], ["--build-arg", "C=given"], ["--label", "l=given"]])
        self.options += ["--platform", platform] if platform else []
        self.options += rng.choice([[], ["--secret", f"id=token,src={folder}/b.txt"]])

        write(folder, {name: name + rng.choice("112") for name in FILES})
        ignored = "\n".join(rng.choices(IGNORED, k=3))
        write(folder, {"Dockerfile": self.dockerfile(bool(platform)), ".dockerignore": ignored})
        (folder / rng.choice(FILES)).chmod(rng.choice([0o600, 0o755]))
        (folder / "link").symlink_to(rng.choice(["a.txt", "d", "/j"]))
        # A builder takes a file for unchanged if an earlier context had the same size and time.
        for name in [*FILES, "Dockerfile", ".dockerignore"]:
            os.utime(folder / name, (self.seed, self.seed))
        must(["tar", "czf", "all.tgz", "d"], cwd=folder)
