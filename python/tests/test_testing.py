"""The pytest plugin, and the package's metadata."""

from __future__ import annotations

import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from test_readme import blocks

from zmesh.testing import TestCluster


def test_tests_of_the_guide_pass_under_xdist(tmp_path: Path) -> None:
    """They need no conftest.py, and ignore the settings of another cluster."""
    (tests,) = [it for it in blocks(Path(__file__).parents[2] / "docs/guide/python.md") if "def test_" in it]
    (tmp_path / "test_shop.py").write_text(tests)
    other = {"ZMESH_JOIN_TOKEN": "not valid", "ZMESH_PEERS": "not valid", "ZMESH_REDIS": "not valid"}
    command = [sys.executable, "-m", "pytest", "--numprocesses", "2", "--quiet", "-W", "error"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | other, capture_output=True, text=True, timeout=300
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr


def test_restarted_member_has_its_data() -> None:
    with TestCluster(members=1) as cluster, cluster.node() as node:
        node.kv.set("colour", "green")
        cluster.restart(cluster.kill_leader())
        assert node.kv.get("colour") == b"green"


def test_missing_binary_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH", str(tmp_path / "missing"))
    with pytest.raises(FileNotFoundError, match=r"install zmesh\[server\]"):
        TestCluster()


def test_server_extra_has_the_version_of_the_package() -> None:
    (server,) = [it for it in importlib.metadata.requires("zmesh") or () if it.startswith("zmesh-server")]
    version = re.escape(importlib.metadata.version("zmesh"))
    assert re.fullmatch(rf"zmesh-server *== *{version} *; *extra == .server.", server)
