"""Runs one page: execute.py PAGE [--update]. `run` starts it inside a lab."""

import sys
import textwrap
import time
from pathlib import Path

import output
import pages
import postgres
from harness.lab import LabError, Machines

RETRY_SECONDS = 60


def attempt(hosts: Machines, command: pages.Command, update: bool) -> tuple[int, list[str], bool]:
    """Returns the exit status, the output, and whether the output is what the page shows."""
    deadline = time.monotonic() + (RETRY_SECONDS if command.options.retry else 0)
    while True:
        status, lines = hosts.shell(command.options.node).run(command.text)
        any_node = command.options.any_node
        same = command.output is None or output.matches(command.output, lines, any_node)
        # Waiting can't help a command whose output hasn't been written into the page yet.
        settled = same or (update and not command.output)
        if (status == command.status and settled) or time.monotonic() >= deadline:
            return status, lines, same
        time.sleep(0.5)


def report(page: pages.Page, command: pages.Command, problem: str, actual: list[str]) -> None:
    print(f"{page.path}:{command.line}: {problem}\n  $ {command.text}")
    for title, lines in [("the page shows", command.output), ("the command printed", actual)]:
        if lines is not None:
            print(f"  {title}:\n" + textwrap.indent("\n".join(lines) or "(nothing)", "    "))


def rewrite(page: pages.Page, changes: list[tuple[pages.Command, list[str]]]) -> None:
    lines = page.path.read_text().splitlines()
    # Working from the bottom keeps the positions of the remaining changes valid.
    for command, actual in reversed(changes):
        end = command.output_index + len(command.output)
        indented = [(command.indent + line).rstrip() for line in actual]
        lines[command.output_index : end] = indented
    page.path.write_text("\n".join(lines) + "\n")
    print(f"updated the output of {len(changes)} commands")


def run_page(page: pages.Page, hosts: Machines, update: bool) -> bool:
    passed = True
    changes = []
    for command in page.commands:
        status, lines, same = attempt(hosts, command, update)
        if status != command.status:
            report(page, command, f"exit status {status}, expected {command.status}", lines)
            # Later commands depend on this one, so their failures would only add noise.
            passed = False
            break
        if not same and update:
            changes.append((command, lines))
        elif not same:
            report(page, command, "the output differs", lines)
            passed = False
    if changes:
        rewrite(page, changes)
    return passed


def main() -> int:
    page = pages.parse(Path(sys.argv[1]))
    hosts = Machines()
    try:
        hosts.start(page.setup)
        if page.real_postgres:
            postgres.push()
        return 0 if run_page(page, hosts, "--update" in sys.argv) else 1
    except (LabError, TimeoutError) as error:
        print(f"{page.path}: {error}")
        return 1


if __name__ == "__main__":
    sys.exit(main())
