"""Compares a command's output with the page, ignoring what changes from run to run."""

import re

UNIT = r"(?:ms|µs|s|m|min|h|d|seconds?|minutes?|hours?|days?)"
MASKS = [
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d[\d:.]*(?:Z|[+-]\d\d:\d\d)?", "<time>"),
    (r"\b\d{8}[T-]\d{6}Z?", "<time>"),
    (r"\b[a-z0-9]{25}\b|\b[0-9a-f]{64}\b|\b[0-9a-f]{8,12}\b", "<id>"),
    # A shortened ID can look like a word, so it's recognised by its position.
    (r'^[a-z0-9]{12}(?=   )|(?<=^Hostname: )[a-z0-9]{12}$|(?<=\bid=")\w+', "<id>"),
    (r"(?i)less than a second|about a minute", "<duration>"),
    (rf"\b(?:\d+(?:\.\d+)? ?{UNIT} ?)+\b", "<duration> "),
    (r"\b\d+(?:\.\d+)? ?(?:[kKMGT]i?)?B\b", "<size>"),
]
PLACEMENT_MASKS = [
    (r"\b(?:node|shoal-qs-)[1-3]\b", "<node>"),
    (r"\b\d+\.\d+\.\d+\.\d+(?::\d+)?\b", "<address>"),
    (r"\b(?:Leader|Reachable)\b", "<manager>"),
    (r"(?<=^Task: )(\w+)\.\d+", r"\1.<slot>"),
]
WILDCARD = "…"


def normalize(lines: list[str], any_node: bool) -> list[str]:
    normalized = []
    for line in lines:
        for pattern, mask in MASKS + (PLACEMENT_MASKS if any_node else []):
            line = re.sub(pattern, mask, line)
        # Column widths depend on the masked values, so spacing can't be compared.
        if words := line.split():
            normalized.append("".join(words))
    return normalized


def matches(expected: list[str], actual: list[str], any_node: bool) -> bool:
    """A wildcard matches any text within a line, or any number of lines if it stands alone."""
    pattern = ""
    for line in normalize(expected, any_node):
        if line == WILDCARD:
            pattern += r"(?:.*\n)*"
        else:
            pattern += ".*".join(re.escape(part) for part in line.split(WILDCARD)) + "\n"
    text = "".join(f"{line}\n" for line in normalize(actual, any_node))
    return re.fullmatch(pattern, text) is not None
