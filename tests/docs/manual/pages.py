"""Extracts the commands, expected output and files from a page of the manual."""

import re
from dataclasses import dataclass, field
from pathlib import Path

DIRECTIVE = re.compile(r"\s*<!-- test: (.*) -->")
FENCE = re.compile(r"( *)```(\w*)")
HEREDOC = re.compile(r"<<-?'?(\w+)'?")
SETUPS = ("cluster", "host", "machine", "swarm")


class PageError(Exception):
    """A page has a directive or a block that the test doesn't understand."""


@dataclass
class Options:
    """The directives that apply to the next block or setup command."""

    node: str = "node1"
    status: int = 0
    retry: bool = False
    any_node: bool = False
    skip: str | None = None
    file: str | None = None
    append: bool = False


@dataclass
class Command:
    line: int
    text: str
    options: Options
    status: int = 0
    hidden: bool = False
    # None means that the page doesn't show the output, so only the exit status is checked.
    output: list[str] | None = None
    # Where the output starts in the page, counted from 0, and how far it is indented.
    output_index: int = 0
    indent: str = ""


@dataclass
class Page:
    path: Path
    setup: str | None = None
    real_postgres: bool = False
    needs: list[str] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list)
    skipped: list[tuple[int, str]] = field(default_factory=list)

    def visible_commands(self) -> list[Command]:
        return [command for command in self.commands if not command.hidden]


def parse(path: Path) -> Page:
    page = Page(path)
    lines = path.read_text().splitlines()
    options = Options()
    index = 0
    while index < len(lines):
        if directive := DIRECTIVE.fullmatch(lines[index]):
            options = apply_directives(page, options, directive[1], index + 1)
        elif fence := FENCE.fullmatch(lines[index]):
            indent = fence[1]
            start = index + 1
            if f"{indent}```" not in lines[start:]:
                raise PageError(f"{path}:{start}: this block is never closed")
            index = lines.index(f"{indent}```", start)
            body = [line.removeprefix(indent) for line in lines[start:index]]
            add_block(page, options, fence, body, start)
            options = Options()
        elif options != Options():
            raise PageError(f"{path}:{index}: this directive must come right before a block")
        index += 1
    if page.setup and not page.visible_commands():
        raise PageError(f"{path}: the page is marked for testing, but has no command to run")
    return page


def apply_directives(page: Page, options: Options, text: str, line: int) -> Options:
    """Applies the directives of one comment, and returns the options for what follows it."""
    while text:
        # The argument of these two is free text, which may contain commas.
        if text.startswith("run "):
            page.commands.append(Command(line, text.removeprefix("run "), options, hidden=True))
            return Options()
        if text.startswith("skip "):
            options.skip = text.removeprefix("skip ")
            return options
        directive, _, text = text.partition(", ")
        match directive.split():
            case [setup] if setup in SETUPS:
                page.setup = setup
            case ["needs", program]:
                page.needs.append(program)
            case ["real-postgres"]:
                page.real_postgres = True
                page.needs.append("micromamba")
            case ["on", node]:
                options.node = node
            case ["exit", status] if status.isdigit():
                options.status = int(status)
            case ["retry"]:
                options.retry = True
            case ["any-node"]:
                options.any_node = True
            case ["file" | "append" as mode, name]:
                options.file = name
                options.append = mode == "append"
            case _:
                raise PageError(f"{page.path}:{line}: unknown directive `{directive}`")
    return options


def add_block(
    page: Page, options: Options, fence: re.Match[str], body: list[str], start: int
) -> None:
    language = fence[2]
    if options.skip:
        page.skipped.append((start, options.skip))
    elif options.file:
        redirect = ">>" if options.append else ">"
        script = "\n".join([f"cat {redirect}{options.file} <<'END_OF_FILE'", *body, "END_OF_FILE"])
        page.commands.append(Command(start, script, options, hidden=True))
    elif language in ("sh", "console") and page.setup:
        commands = split_commands(page, options, fence, body, start)
        commands[-1].status = options.status
        page.commands += commands
    elif language in ("bash", "shell"):
        raise PageError(f"{page.path}:{start}: use `sh` or `console`, so that the block is tested")


def split_commands(
    page: Page, options: Options, fence: re.Match[str], body: list[str], start: int
) -> list[Command]:
    shows_output = fence[2] == "console"
    if not body or (shows_output and not body[0].startswith("$ ")):
        raise PageError(f"{page.path}:{start}: the block must start with a command")
    commands: list[Command] = []
    index = 0
    while index < len(body):
        if shows_output and not body[index].startswith("$ "):
            commands[-1].output.append(body[index])
            index += 1
            continue
        end = end_of_command(body, index)
        text = "\n".join(body[index:end]).removeprefix("$ ")
        command = Command(start + index + 1, text, options, indent=fence[1])
        if shows_output:
            command.output = []
            command.output_index = start + end
        if text:
            commands.append(command)
        index = end
    return commands


def end_of_command(body: list[str], index: int) -> int:
    """Returns the index after the command, including continuation lines and a here-document."""
    if heredoc := HEREDOC.search(body[index]):
        return body.index(heredoc[1], index) + 1
    while body[index].endswith("\\"):
        index += 1
    return index + 1
