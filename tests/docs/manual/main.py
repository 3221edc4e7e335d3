"""Runs the commands in the README and the manual, and checks their output."""

import argparse
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pages
import postgres
from harness import debian, launch
from harness.launch import SKIPPED
from harness.paths import DEBIAN_DOCKER, LOGS, ROOT, SERVERS, SHOAL, SYSTEM_PATH, WHOAMI

HERE = Path(__file__).resolve().parent
PROGRAMS = ["ip", "unshare", "nsenter", "curl", "busybox", "docker-registry"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tests/docs/manual/run",
        description=__doc__,
        epilog=(HERE / "help.txt").read_text(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("pages", nargs="*", type=Path, help="pages to test (default: all)")
    parser.add_argument("--update", action="store_true", help="rewrite output that differs")
    parser.add_argument("--jobs", type=int, default=3, help="pages to run at a time (default: 3)")
    return parser.parse_args()


def binaries() -> dict[str, Path]:
    found = {"shoal": SHOAL, "whoami-server": WHOAMI}
    if DEBIAN_DOCKER.is_file():
        found["docker"] = DEBIAN_DOCKER
    return found


def skip_reason(page: pages.Page, programs: Path) -> str | None:
    if page.setup is None:
        return "the page isn't marked for testing"
    search_path = f"{programs}:{SYSTEM_PATH}"
    missing = [name for name in page.needs if not shutil.which(name, path=search_path)]
    return f"needs {', '.join(missing)}" if missing else None


def test_page(page: pages.Page, programs: Path, options: list[str]) -> bool:
    logs = LOGS / "manual" / page.path.stem
    command = [HERE / "execute.py", page.path, *options]
    started = time.monotonic()
    result = launch.run(
        command, programs, logs, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )

    passed = result.returncode == 0
    report = result.stdout if passed else f"{result.stdout}daemon logs: {logs}\n"
    verdict = "ok" if passed else "FAILED"
    seconds = time.monotonic() - started
    print(f"{verdict:7} {page.path} ({seconds:.0f} s)\n{report}", end="", flush=True)
    return passed


def select_pages(all_pages: list[pages.Page], programs: Path) -> list[pages.Page]:
    """Returns the pages that can run, and reports every page and block that can't."""
    selected = []
    skipped = []
    for page in all_pages:
        reason = skip_reason(page, programs)
        if reason:
            skipped.append(f"{page.path}: {reason}")
            continue
        selected.append(page)
        skipped += [f"{page.path}:{line}: {why}" for line, why in page.skipped]
    LOGS.mkdir(parents=True, exist_ok=True)
    with (LOGS / "skipped").open("a") as summary:
        for entry in skipped:
            print(f"skipped {entry}", flush=True)
            print(f"skipped: manual: {entry}", file=summary)
    return selected


def tested_reference_pages() -> list[Path]:
    """Most reference pages have no commands, so only those with directives are listed."""
    paths = sorted(ROOT.glob("docs/reference/*.md"))
    return [path for path in paths if pages.DIRECTIVE.search(path.read_text())]


def main() -> int:
    arguments = parse_arguments()
    os.environ["PATH"] = f"{SERVERS}:{os.environ['PATH']}"
    missing = [name for name in PROGRAMS if not shutil.which(name)]
    if os.geteuid() != 0 or missing:
        print(f"manual: skipped: needs {', '.join(missing) or 'root'}")
        return SKIPPED
    paths = arguments.pages or [
        ROOT / "README.md",
        *sorted(ROOT.glob("docs/tutorial/*.md")),
        *sorted(ROOT.glob("docs/how-to/*.md")),
        *tested_reference_pages(),
    ]
    try:
        all_pages = [pages.parse(Path(os.path.relpath(path))) for path in paths]
    except (pages.PageError, OSError) as error:
        sys.exit(f"manual: {error}")
    options = ["--update"] if arguments.update else []
    with launch.programs(**binaries()) as programs:
        selected = select_pages(all_pages, programs)
        if any(page.setup == "swarm" for page in selected):
            debian.unpack_dockerd()
        if any(page.real_postgres for page in selected):
            postgres.fetch()
        with ThreadPoolExecutor(arguments.jobs) as pool:
            results = list(pool.map(lambda page: test_page(page, programs, options), selected))
    commands = [command for page in selected for command in page.visible_commands()]
    print(
        f"manual: {results.count(True)} pages passed, {results.count(False)} failed, "
        f"{len(all_pages) - len(selected)} skipped; {len(commands)} commands, "
        f"{sum(command.output is not None for command in commands)} with output to compare; "
        f"{sum(len(page.skipped) for page in selected)} blocks skipped"
    )
    if not results:
        return SKIPPED
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
