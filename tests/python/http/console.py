"""What the tests of the console share."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable

import zmesh as library
from conftest import NAME, Node
from playwright.sync_api import Locator, Page, expect

HTML = "<img src=x onerror=alert(1)>"
expect.set_options(timeout=30_000)


def zmesh(node: Node, *words: str, stdin: str = "") -> str:
    command = [os.environ["ZMESH"], *words, "--connect", node.address, "--cluster", NAME, "--timeout=30s"]
    return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def row(page: Page, card: str, text: str) -> Locator:
    return page.get_by_role("region", name=card, exact=True).get_by_role("row").filter(has_text=text)


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).last.press("Enter")


def notice(page: Page) -> Locator:
    return page.locator("#notice")


def program(node: Node, name: str | None = None, listen: bool = False) -> library.Node:
    return library.Node(name, connect=node.address, cluster=NAME, timeout=30, listen=listen)


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def enqueue(node: Node, queue: str, payload: str, options: str = "") -> str:
    return node.ask("POST", f"/v1/queues/{queue}/jobs?{options}", payload)["id"]


def deliver(node: Node, topic: str, group: str, verdict: str | None, limit: int = 1) -> int:
    """Takes records, and settles each with `verdict`. Returns their number."""
    path = f"/v1/topics/{topic}/groups/{group}/deliveries?member=ada&limit={limit}"
    records = node.ask("POST", path)["records"]
    for record in records if verdict else []:
        node.ask("POST", f"{record['delivery']}?verdict={verdict}")
    return len(records)
