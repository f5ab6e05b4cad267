"""Fails unless each link, anchor and image of a built site leads into that site: manual_links.py DIRECTORY.

The tests check the Markdown by GitHub's rules, but mdBook derives its own file names and anchors. Links to
other hosts are not followed.
"""

from __future__ import annotations

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    """The anchors and the links of an HTML file."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.feed(file.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if value and name == "id")
        self.links.extend(value for name, value in attrs if value and name in ("href", "src"))


def main(site: Path) -> None:
    pages = {file: Page(file) for file in sorted(site.rglob("*.html"))}

    def is_valid(file: Path, link: str) -> bool:
        url = urlsplit(link)
        if url.scheme:
            return True
        target = (file.parent / unquote(url.path)).resolve() if url.path else file
        if url.fragment:
            return target in pages and unquote(url.fragment) in pages[target].anchors
        return target.is_file() and target.is_relative_to(site)

    broken = [
        f"{file.relative_to(site)}: broken link to {link}"
        for file, page in pages.items()
        for link in page.links
        if not is_valid(file, link)
    ]
    if broken or not pages:
        sys.exit("\n".join(broken) or f"{site} has no pages")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
