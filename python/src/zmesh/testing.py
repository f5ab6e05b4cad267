"""A real cluster for tests, and the pytest fixtures `zmesh_cluster` and `zmesh_node`.

pytest finds the fixtures by itself once the package is installed.

>>> def test_order_survives_a_failover(zmesh_cluster, zmesh_node):
...     zmesh_node.kv.set("order/7", "paid")
...     zmesh_cluster.kill_leader()
...     assert zmesh_node.kv.get("order/7") == b"paid"
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ._sync import Node

__all__ = ["TestCluster", "zmesh_cluster", "zmesh_node"]

_TIMEOUT = 60.0
"""Seconds to wait for a member or a leader. Tests often run on overloaded machines."""


class TestCluster:
    """Members in processes of their own, on free ports of localhost. They end with this process.

    The binary is ``$ZMESH``, or else the `zmesh` beside the interpreter or on the ``PATH``.
    """

    __test__ = False  # pytest would collect it because of its name.

    def __init__(self, members: int = 3) -> None:
        if members < 1:
            raise ValueError(f"members must be at least 1, not {members}")
        self._binary = _binary()
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self.name = f"test-{secrets.token_hex(4)}"
        """The name of the mesh. It is unique, so a node of another test cannot join."""
        self.members = [f"n{number + 1}" for number in range(members)]
        """The node ids of the members."""
        with contextlib.ExitStack() as stack:
            self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zmesh-")))
            self.addresses = [stack.enter_context(_free_address()) for _ in self.members]
            """The addresses of the members."""
            for member in self.members:
                stack.callback(self.kill, member)
                self._start(member)
            self.leader()
            self._cleanup = stack.pop_all()

    def __enter__(self) -> TestCluster:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which a node, a Rust program or the command line finds this cluster."""
        return {"ZMESH_CLUSTER": self.name, "ZMESH_CONNECT": ",".join(self.addresses)}

    def node(self, name: str | None = None, **arguments: Any) -> Node:
        """Opens a node of this cluster, with the arguments of `zmesh.Node`. It waits out a failover."""
        return Node(
            name, **{"connect": self.addresses, "cluster": self.name, "timeout": _TIMEOUT, **arguments}
        )

    def leader(self) -> str:
        """Waits until a running member leads the store, and returns its id."""
        deadline = time.monotonic() + _TIMEOUT
        while time.monotonic() < deadline:
            for member, process in self._running.items():
                if process.poll() is not None:
                    raise RuntimeError(f"{member} has exited:\n{self._output(member)}")
                if self._leads(member):
                    return member
            time.sleep(0.05)
        raise TimeoutError(f"there is no leader among {', '.join(self._running) or 'no members'}")

    def kill(self, member: str) -> None:
        """Kills a member without a graceful shutdown. Its data stays for `restart`."""
        self._address_of(member)
        if process := self._running.pop(member, None):
            with process:
                process.kill()

    def kill_leader(self) -> str:
        """Kills the leader of the store, and returns its id."""
        self.kill(leader := self.leader())
        return leader

    def restart(self, member: str) -> None:
        """Starts a member again with its data. If it is running, it is killed first."""
        self.kill(member)
        self._start(member)

    def close(self) -> None:
        """Kills the members, and deletes their data."""
        self._cleanup.close()

    def _address_of(self, member: str) -> str:
        if member not in self.members:
            raise ValueError(f"the members are {', '.join(self.members)}, not {member!r}")
        return self.addresses[self.members.index(member)]

    def _start(self, member: str) -> None:
        address = self._address_of(member)
        command = [self._binary, "serve", "--exit-with-parent", "--id", member, "--cluster", self.name]
        command += ["--bind", address, "--data-dir", member, "--members", ",".join(self.members)]
        command += ["--preset", "low-latency", *(f"--peer={it}" for it in self.addresses if it != address)]
        with (self._folder / f"{member}.log").open("ab") as output:
            self._running[member] = subprocess.Popen(
                command,
                cwd=self._folder,
                env=_without_settings(),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            )

    def _leads(self, member: str) -> bool:
        command = [self._binary, "status", "--json", "--cluster", self.name, "--timeout", "2s"]
        command += ["--connect", self._address_of(member)]
        done = subprocess.run(command, cwd=self._folder, env=_without_settings(), capture_output=True)
        return done.returncode == 0 and (json.loads(done.stdout)["replica"] or {}).get("role") == "leader"

    def _output(self, member: str) -> str:
        return (self._folder / f"{member}.log").read_text("utf-8", "replace")[-4_000:]


def _binary() -> str:
    folders = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    named = os.environ.get("ZMESH")
    found = shutil.which(named or "zmesh", path=folders)
    if found is None:
        problem = f"ZMESH is {named}, which is no program" if named else "there is no zmesh binary"
        raise FileNotFoundError(f"{problem}: install zmesh[server], or set ZMESH to the path of the binary")
    return os.path.abspath(found)


def _without_settings() -> dict[str, str]:
    """The environment without what configures another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ZMESH_")}


@contextlib.contextmanager
def _free_address() -> Iterator[str]:
    """On Linux, the port stays reserved for its member, also while that is down."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{reservation.getsockname()[1]}"
        if sys.platform != "linux":
            reservation.close()
        yield address


@pytest.fixture
def zmesh_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[TestCluster]:
    """A new cluster of three members. During the test, `zmesh.Node()` connects to it, and to no other."""
    for name in os.environ.keys() - _without_settings().keys():
        monkeypatch.delenv(name)
    with TestCluster() as cluster:
        for name, value in cluster.environment.items():
            monkeypatch.setenv(name, value)
        yield cluster


@pytest.fixture
def zmesh_node(zmesh_cluster: TestCluster) -> Iterator[Node]:
    """A node that is connected to `zmesh_cluster`."""
    with zmesh_cluster.node() as node:
        yield node
