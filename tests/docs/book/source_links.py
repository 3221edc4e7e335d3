"""An mdBook preprocessor for relative links to files that aren't part of the book.

They lead to SHOAL_SOURCE_URL, where the repository can be browsed, or else to this checkout.
"""

import json
import os
import re
import sys
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
SOURCE_URL = os.environ.get("SHOAL_SOURCE_URL", ROOT.as_uri()).rstrip("/") + "/"
LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def destination(page: Path, link: re.Match) -> str:
    target = (page.parent / link[0]).resolve()
    if target.is_relative_to(DOCS):
        # mdBook renames this page, but not the links to it.
        return link[0].replace("README.md", "index.md")
    return SOURCE_URL + os.path.relpath(target, ROOT)


def rewrite(items: list) -> None:
    for chapter in (item["Chapter"] for item in items if "Chapter" in item):
        page = DOCS / chapter["source_path"]
        chapter["content"] = LINK.sub(partial(destination, page), chapter["content"])
        rewrite(chapter["sub_items"])


# mdBook first passes `supports RENDERER`, and takes success as a yes.
if __name__ == "__main__" and len(sys.argv) == 1:
    _, book = json.load(sys.stdin)
    rewrite(book["items"])
    json.dump(book, sys.stdout)
