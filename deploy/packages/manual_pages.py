"""An mdBook preprocessor that adapts the pages, which are written to be read in a checkout, to the site.

It adds the changelog, and makes each README.md the index of its folder. The site has neither source files
nor internals, so a link to one becomes its path.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
# Code is matched too, so that nothing within it is mistaken for a link.
CODE_OR_LINK = re.compile(
    r"^```.*?^```|`[^`]*`|\[(?P<text>(?:`[^`]*`|[^][`])*)\]\((?P<path>[^)#:]+)(?P<anchor>#[^)]*)?\)",
    re.M | re.S,
)


def chapters(items: list[Any]) -> Iterator[dict[str, Any]]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def in_site(file: Path) -> Path | None:
    """Returns the path of a file within the site, if it is part of it."""
    if file == ROOT / "CHANGELOG.md":
        return Path("changelog.md")
    if not file.is_relative_to(DOCS) or file.is_relative_to(DOCS / "internals"):
        return None
    path = file.relative_to(DOCS)
    return path.with_name("index.md") if path.name == "README.md" else path


def adapt(source: Path, page: Path) -> str:
    """Returns the text of a file, with links that work from its page in the site."""

    def replace(link: re.Match[str]) -> str:
        if not link["path"]:
            return link[0]
        file = (source.parent / link["path"]).resolve()
        if not file.exists():
            sys.exit(f"{source.relative_to(ROOT)}: broken link to {link['path']}")
        if target := in_site(file):
            return f"[{link['text']}]({os.path.relpath(target, page.parent)}{link['anchor'] or ''})"
        path = str(file.relative_to(ROOT))
        return f"`{path}`" if link["text"].strip("`/") in (path, file.name) else f"{link['text']} (`{path}`)"

    return CODE_OR_LINK.sub(replace, source.read_text("utf-8"))


def main() -> None:
    # mdBook first asks whether its renderer is supported.
    if sys.argv[1:2] == ["supports"]:
        return
    _, book = json.load(sys.stdin.buffer)
    for chapter in chapters(book["items"]):
        source = (DOCS / chapter["path"]).resolve()
        page = in_site(source) or sys.exit(f"SUMMARY.md: {chapter['path']} is not a page of the manual")
        chapter.update(path=str(page), content=adapt(source, page))
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
