"""Builds the cases of dockerfiles/, and compares image, error and warnings with BuildKit's.

  recorded.py [--shoal] [CASE...]     with `docker build`, or with `shoal build`
"""

import re
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import BASE, DOCKER, HERE, SHOAL, call, must, recorder

IS_OURS = "--shoal" in sys.argv
# Parts of BuildKit's errors that name its own insides.
INSIDES = r"failed to (build|solve|calculate checksum of ref <ref>): |<tmp>"


def build(case: str, options: str, context: Path, archive: Path) -> tuple[int, str]:
    env, words = recorder.words(case, options)
    output = ["-o", f"type=docker,dest={archive}"] if IS_OURS else ["-t", case]
    client = SHOAL if IS_OURS else DOCKER
    code, log = call([*client, "build", "--progress=plain", "--no-cache", *output, *words, "."], context, env)
    if code == 0 and not IS_OURS:
        must([*SHOAL, "image", "save", "-o", archive, case])
    return code, log


def refusal(result: dict) -> dict:
    return {"error": re.sub(INSIDES, "", result.get("error", "")), "marked": result.get("marked")}


def differences(case: str) -> list[str]:
    wanted = recorder.expected(case)
    with tempfile.TemporaryDirectory() as top:
        context, archive = Path(top, "context"), Path(top, "image.tar")
        recorder.prepare(case, context)
        if (HERE / "dockerfiles" / case / "options-first").exists():
            build(case, "options-first", context, archive)
        code, log = build(case, "options", context, archive)
        if code == 0:
            found = recorder.compare(case, archive, BASE)
        else:
            failure = recorder.failure(re.sub(r"(?m)^error: ", "ERROR: ", log), str(context))
            theirs, ours = refusal(wanted), refusal(failure)
            # Shoal may add the file's name or a fix to BuildKit's message.
            if theirs["error"] and theirs["error"] in ours["error"]:
                ours["error"] = theirs["error"]
            found = list(recorder.differences(theirs, ours))
    warnings = sorted(re.findall(r"^ - (\w+: .*)$", log, re.M))
    return found + list(recorder.differences({"warnings": sorted(wanted["warnings"])}, {"warnings": warnings}))


def main() -> int:
    lines = (HERE / "recorded.txt").read_text().splitlines()
    exceptions = dict(line.split(" ", 1) for line in lines if line and not line.startswith("#"))
    cases = [word for word in sys.argv[1:] if word != "--shoal"]
    cases = cases or sorted(path.parent.name for path in HERE.glob("dockerfiles/*/expected.json"))
    failed = 0
    with ThreadPoolExecutor(4) as pool:
        for case, found in zip(cases, pool.map(differences, cases)):
            if case in exceptions and not found:
                found = ["needs no exception"]
            elif allowed := exceptions.get(case) or exceptions.get(case + "?"):
                found = [line for line in found if not re.search(allowed, line)]
            if found:
                failed += 1
                print(case, *found, sep="\n  ", flush=True)
    print(f"recorded: {len(cases) - failed} passed, {failed} failed")
    return int(failed > 0)


sys.exit(main())
