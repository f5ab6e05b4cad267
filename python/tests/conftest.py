"""Fixtures for a real three-process cluster. Set ZMESH=path/to/zmesh to select the binary."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

import pytest

import zmesh

BINARY = os.environ.get("ZMESH", "zmesh")
# The developer's settings could lead a node or a command to the developer's cluster.
for variable in [it for it in os.environ if it.startswith("ZMESH_")]:
    del os.environ[variable]


class Cluster:
    """Three members on free ports, with their own data directory."""

    def __init__(self, folder: Path, name: str) -> None:
        self.folder, self.name = folder, name
        # A new cluster takes the default ports unless one is in use, and other tests would race for them.
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):
                stack.enter_context(socket.create_server(("127.0.0.1", 7700), reuse_port=True))
            self.start()

    def run(self, *words: str, check: bool = True) -> list[Any]:
        """Runs a CLI command and returns the JSON objects that it prints."""
        done = subprocess.run([BINARY, *words, "--json"], capture_output=True, text=True, timeout=60)
        assert not check or done.returncode == 0, f"{words}: {done.stderr}"
        return [json.loads(line) for line in done.stdout.splitlines()]

    def start(self) -> None:
        """Starts the members that are not running."""
        nodes = self.run("cluster", "start", "--dir", str(self.folder), "--cluster", self.name)
        self.addresses = [node["address"] for node in nodes]

    def kill_leader(self) -> None:
        """Kills the leader without a graceful shutdown."""
        self.run("cluster", "kill", "leader", "--dir", str(self.folder))

    @contextlib.contextmanager
    def suspended(self, chosen: Callable[[dict[str, str]], bool]) -> Iterator[None]:
        """Suspends the members whose labels are chosen, so that their links stay open but silent."""
        nodes = self.run("cluster", "status", "--dir", str(self.folder))
        pids = [node["pid"] for node in nodes if chosen(node["status"]["labels"])]
        assert pids
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)

    def command(self, *words: str) -> list[Any]:
        """Runs a CLI command against this cluster."""
        return self.run(*words, "--cluster", self.name, "--connect", self.addresses[0])

    def node(self, **settings: Any) -> zmesh.Node:
        """Returns a node that connects to all members."""
        return zmesh.Node(connect=self.addresses, cluster=self.name, **settings)


def wait_until(condition: Callable[[], Any], timeout: float = 30) -> None:
    """Polls a condition that has no event to wait for."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.02)


def _cluster(folder: Path, name: str) -> Iterator[Cluster]:
    cluster = Cluster(folder / "cluster", name)
    try:
        yield cluster
    finally:
        cluster.run("cluster", "stop", "--dir", str(cluster.folder), check=False)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster shared by the tests of one file that do not stop members.

    They run in any order, so each needs keys, topics and prefixes that are unique within the file.
    """
    yield from _cluster(tmp_path_factory.mktemp("shared"), "shared")


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A private cluster whose members may be killed."""
    yield from _cluster(tmp_path, "hurt")


@pytest.fixture
def node(cluster: Cluster) -> Iterator[zmesh.Node]:
    """A client node connected to the shared cluster."""
    with cluster.node() as node:
        yield node
