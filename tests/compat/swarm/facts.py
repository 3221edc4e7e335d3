"""Stores observations as flat facts, and reads and writes them as text.

In a file, a block of `@ SCENARIO STEP KIND NAME` lines is followed by the facts that those subjects
have in common.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from harness.engine import Json

Pairs = Iterable[tuple[str, str]]
# The key is the subject and the name of the fact.
Facts = dict[tuple[str, str], str]
# The order of other lists means nothing, and often varies in Swarm.
ORDERED = ("Args", "Cmd", "Command", "Entrypoint", "Test")
IDENTIFYING = ("Destination", "Target", "TargetPort", "PrivatePort", "SecretName", "ConfigName")


def flatten(value: Json, path: str = "") -> Iterator[tuple[str, str]]:
    """Yields the leaves of a document. Like Go's clients, it treats zero values as absent."""
    if not value or value == "0001-01-01T00:00:00Z":
        return

    if isinstance(value, dict):
        for key, item in value.items():
            yield from flatten(item, f"{path}.{key}" if path else key)
    elif path.endswith(".Env"):
        yield from ((f"{path}.{item.partition('=')[0]}", item) for item in value)
    elif isinstance(value, list) and not path.endswith(ORDERED):
        for item in value:
            keys = [key for key in IDENTIFYING if isinstance(item, dict) and key in item]
            yield from flatten(item, f"{path}[{item[keys[0]]}]" if keys else path)
    else:
        yield path, str(value)


def collect(subject: str, pairs: Pairs) -> Facts:
    values = defaultdict(list)
    for name, value in pairs:
        values[name].append(" ".join(value.split()) or '""')
    return {(subject, name): ", ".join(sorted(found)) for name, found in values.items()}


def write(path: Path, facts: Facts) -> None:
    subjects = defaultdict(list)
    for (subject, name), value in sorted(facts.items()):
        subjects[f"{name} = {value}\n"].append(f"@ {subject}\n")

    blocks = defaultdict(list)
    for line, heading in sorted(subjects.items()):
        blocks["".join(heading)].append(line)
    path.write_text("\n".join(head + "".join(lines) for head, lines in sorted(blocks.items())))


def read(path: Path) -> Facts:
    facts = {}
    for block in path.read_text().split("\n\n"):
        lines = block.splitlines()
        subjects = [line[2:] for line in lines if line.startswith("@ ")]
        for line in lines[len(subjects) :]:
            name, value = line.split(" = ", 1)
            facts.update({(subject, name): value for subject in subjects})
    return facts
