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
    known = f"zmesh.Node(connect={cluster.addresses}, mesh={cluster.name!r})"
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        exec(program.replace("zmesh.Node()", known), {"zmesh": zmesh, **names})
    return printed.getvalue()


def test_quick_start_runs(cluster: Cluster) -> None:
    """The quick start runs unmodified, and has at most twenty lines."""
    assert run(PROGRAMS[0], cluster) == "6\nb'green'\nhello, Ada\n"
    assert len([line for line in PROGRAMS[0].splitlines() if line.strip()]) <= 20


def test_api_and_error_examples_run(cluster: Cluster, node: zmesh.Node) -> None:
    """These examples use the `node` that the quick start introduces."""
    node.store.set("colour", "green")
    assert run(PROGRAMS[1].replace("timeout=5", "timeout=0.1"), cluster, node=node) == ""
    assert node.store.get("colour") == b"blue"
    assert run(PROGRAMS[2], cluster, node=node) == ""


@pytest.mark.parametrize(("page", "first"), [("python.md", 0), ("python-servers.md", 2), ("jobs.md", 0)])
def test_guide_runs_as_one_program(cluster: Cluster, page: str, first: int) -> None:
    """test_servers.py runs the applications with which the second page begins."""
    program = "\n".join(blocks(Path(__file__).parents[2] / "docs" / "guide" / page)[first:])
    found = {"ZMESH_CONNECT": ",".join(cluster.addresses), "ZMESH_CLUSTER": cluster.name}
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program]
    variables = os.environ | found | {"ZMESH_REQUEST_TIMEOUT": "30s"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_guide_to_the_store_runs_as_one_program(own_cluster: Cluster) -> None:
    program = "\n".join(blocks(Path(__file__).parents[2] / "docs" / "guide" / "python-state.md"))
    assert run(program, own_cluster) == "welcome {'tenant': 'a'} 1\nreminder {} 1\ninvoice {} 1\n"
