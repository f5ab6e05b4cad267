"""The code blocks in the README and in the guide work as described."""

from __future__ import annotations

import contextlib
import io
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from conftest import Cluster

import zmesh


def blocks(path: Path) -> list[str]:
    return re.findall(r"```python\n(.*?)```", path.read_text("utf-8"), re.DOTALL)


PROGRAMS = blocks(Path(__file__).parents[1] / "README.md")


def run(program: str, cluster: Cluster, **names: Any) -> str:
    """Returns a program's output, with the test cluster in place of the default addresses."""
    known = f"zmesh.Node(connect={cluster.addresses}, cluster={cluster.name!r})"
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        exec(program.replace("zmesh.Node()", known), {"zmesh": zmesh, **names})
    return printed.getvalue()


def test_quick_start_runs(cluster: Cluster) -> None:
    """The quick start runs unmodified, and has at most twenty lines."""
    assert run(PROGRAMS[0], cluster) == "6\nb'green'\nhello, Ada\n"
    assert len([line for line in PROGRAMS[0].splitlines() if line.strip()]) <= 20


def test_service_of_the_front_page_runs(cluster: Cluster) -> None:
    [program] = blocks(Path(__file__).parents[2] / "README.md")
    assert run(program, cluster) == "receipt for 12\n"


def test_api_and_error_examples_run(cluster: Cluster, node: zmesh.Node) -> None:
    """These examples use the `node` that the quick start introduces."""
    node.kv.set("colour", "green")
    assert run(PROGRAMS[1].replace("timeout=5", "timeout=0.1"), cluster, node=node) == ""
    assert node.kv.get("colour") == b"blue"
    assert run(PROGRAMS[2], cluster, node=node) == ""


GUIDES = Path(__file__).parents[2] / "docs" / "guide"
# test_servers.py runs the applications with which this page begins.
FIRST_BLOCK = {"python-servers.md": 2}
# The suites in tests/python run these pages, whose programs use other clients.
OTHER_CLIENTS = {"jetstream.md", "nats.md", "redis.md", "zeromq.md", "zeromq-bridges.md"}
PAGES = sorted(page.name for page in GUIDES.glob("*.md") if blocks(page) and page.name not in OTHER_CLIENTS)


def run_page(page: str, variables: dict[str, str]) -> None:
    """Runs the blocks of a page as one program, which must print what its `# prints` comments say."""
    program = "\n".join(blocks(GUIDES / page)[FIRST_BLOCK.get(page, 0) :])
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program]
    variables = os.environ | variables | {"ZMESH_REQUEST_TIMEOUT": "30s"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == re.findall(r"# prints (.*)", program)


@pytest.mark.parametrize("page", PAGES)
def test_guide_runs_as_one_program(cluster: Cluster, page: str) -> None:
    """A reader runs all pages against one cluster, and some more than once."""
    for _ in range(2):
        run_page(page, {"ZMESH_CONNECT": ",".join(cluster.addresses), "ZMESH_CLUSTER": cluster.name})


@pytest.mark.parametrize("page", ["messaging.md", "publish-subscribe.md"])
def test_guide_to_messages_needs_no_cluster(page: str) -> None:
    run_page(page, {})


def test_every_rust_example_on_the_path_has_a_python_counterpart() -> None:
    index = (GUIDES.parent / "README.md").read_text("utf-8")
    pages = re.findall(r"^\| \d+ \| \[.*?\]\(guide/(.*?)\)", index, re.MULTILINE)
    assert pages
    for page in pages:
        languages = re.findall(r"^```(rust|python)", (GUIDES / page).read_text("utf-8"), re.MULTILINE)
        assert languages == ["rust", "python"] * (len(languages) // 2), page
