"""Gives each test its own network and mounts, so that ports can be fixed and disks filled. Needs root."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from pathlib import Path

import pytest
from members import Lab, run

CLONE_NEWNS = 0x0002_0000
CLONE_NEWNET = 0x4000_0000


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create namespaces")
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "up")
    with Lab(tmp_path) as lab:
        yield lab
