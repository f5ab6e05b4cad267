"""Gives each test module a network namespace, so that ports can be fixed and links cut. Needs root."""

from __future__ import annotations

import ctypes
import subprocess

import pytest

CLONE_NEWNET = 0x4000_0000


@pytest.fixture(scope="module", autouse=True)
def _network_namespace() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
