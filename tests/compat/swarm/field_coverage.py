"""Checks that the stacks use every field of the schema that is embedded in Docker's CLI."""

import json
import re
from collections.abc import Iterator

import hosts
from harness import paths
from harness.engine import Json
from scenarios import SCENARIOS

# Fewer fields than this mean that the schema was misread.
FIELDS_MIN = 150
FieldPath = tuple[str, ...]


def newest_schema() -> Json:
    program = paths.DOCKER.read_bytes()
    starts = re.finditer(rb'\{\s*"\$schema": "[^"]*",\s*"id": "config_schema_v3\.(\d+)', program)
    start = max(starts, key=lambda it: int(it[1])).start()
    return json.JSONDecoder().raw_decode(program[start:].decode("latin-1"))[0]


def fields_of(node: Json, definitions: Json, path: FieldPath = ()) -> Iterator[FieldPath]:
    """Yields each field's path, with `*` for a list item or a name that the user chooses."""
    if "$ref" in node:
        node = definitions[node["$ref"].split("/")[-1]]

    for name, child in node.get("properties", {}).items():
        yield (*path, name)
        yield from fields_of(child, definitions, (*path, name))
    for child in node.get("oneOf", []):
        yield from fields_of(child, definitions, path)
    for child in [*node.get("patternProperties", {}).values(), node.get("items")]:
        if child:
            yield from fields_of(child, definitions, (*path, "*"))


def uses(document: Json, path: FieldPath) -> bool:
    if not path:
        return True
    if isinstance(document, list):
        document = dict(enumerate(document))
    if not isinstance(document, dict):
        return False
    return any(path[0] in ("*", key) and uses(child, path[1:]) for key, child in document.items())


def problems() -> Iterator[str]:
    schema = newest_schema()
    fields = set(fields_of(schema, schema["definitions"]))
    if len(fields) < FIELDS_MIN:
        yield f"found only {len(fields)} fields in the schema"

    patterns = [pattern for name in SCENARIOS for pattern in (f"{name}.yml", f"{name}/*.yml")]
    # `--help` must work before PyYAML is installed.
    import yaml

    files = [file for pattern in patterns for file in (hosts.HERE / "stacks").glob(pattern)]
    stacks = [yaml.safe_load(file.read_text()) for file in files]
    for path in sorted(fields):
        if not any(uses(stack, path) for stack in stacks):
            yield f"no stack uses the field {'.'.join(path)}"
