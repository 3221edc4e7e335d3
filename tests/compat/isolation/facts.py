"""Parses the probe's output, and replaces the values that differ on every run."""

import os
import re

Facts = dict[str, str]

# Other options name paths, or belong to the file system that holds the engine's data.
SUPERBLOCK_OPTIONS = ("size=", "mode=", "gid=", "ptmxmode=", "hidepid=")


def parse(text: str, host_namespaces: set[str]) -> Facts:
    null = os.stat("/dev/null")
    text = text.replace(f" inode:{null.st_dev}:{null.st_ino}\n", " the host's\n")
    text = re.sub(r" inode:\d+:\d+", "", text)
    text = re.sub(r"\b(docker|shoal)-default\b", "default", text)

    facts = {}
    for line in text.splitlines():
        if line.startswith("mountinfo "):
            facts.update(parse_mount(line))
            continue
        name, _, value = line.partition(" =")
        value = " ".join(value.split())
        if name.startswith("namespace "):
            value = "the host's" if value in host_namespaces else "private"
        elif name == "status Groups":
            value = " ".join(sorted(set(value.split())))
        facts[name] = value
    return facts


def parse_mount(line: str) -> Facts:
    mount, filesystem = line.split(" - ")
    root, point, flags, *peers = mount.split()[4:]
    kind, *_, options = filesystem.split()

    facts = {f"mount {point}": flags}
    if peers:
        facts[f"propagation {point}"] = ",".join(peer.split(":")[0] for peer in peers)
    if root == "/":
        kept = [option for option in options.split(",") if option.startswith(SUPERBLOCK_OPTIONS)]
        facts[f"filesystem {point}"] = ",".join([kind, *kept])
    return facts
