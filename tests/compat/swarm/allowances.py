"""Reads the allowed differences, and checks them against the manual's list."""

import re
from collections.abc import Iterator

import hosts
from harness import paths

MANUAL = paths.ROOT / "docs/reference/swarm-compatibility.md"
SECTION = "## What tasks and tools see\n"


class Allowances:
    def __init__(self) -> None:
        self.titles: dict[re.Pattern[str], str] = {}
        self.used: set[re.Pattern[str]] = set()
        self.described: set[str] = set()

        title = ""
        for line in (hosts.HERE / "differences.txt").read_text().splitlines():
            if line.startswith("== "):
                title = line[3:]
            elif line.startswith("#"):
                self.described.add(title)
            elif line:
                self.titles[re.compile(rf"(?:\S+ ){{0,3}}(?:{line})")] = title

    def allow(self, difference: str) -> bool:
        matching = {pattern for pattern in self.titles if pattern.fullmatch(difference)}
        self.used |= matching
        return bool(matching)

    def unused(self) -> Iterator[str]:
        for pattern, title in self.titles.items():
            if pattern not in self.used:
                yield f"an allowance under `{title}` no longer applies: {pattern.pattern}"

    def disagreements(self) -> Iterator[str]:
        section = MANUAL.read_text().partition(SECTION)[2].partition("\n## ")[0]
        documented = set(re.findall(r"^- \**([^.\n]+)", section, re.MULTILINE))
        allowed = set(self.titles.values())

        for title in sorted(allowed - documented - self.described):
            yield f"differences.txt allows `{title}`, but {MANUAL.name} doesn't list it"
        for title in sorted(documented - allowed):
            yield f"{MANUAL.name} lists `{title}`, but differences.txt doesn't allow it"
