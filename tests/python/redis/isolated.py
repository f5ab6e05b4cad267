"""Three members that can be cut off from each other. The caller must have its own network namespace.

Each member has another one, with one link to the clients and one to the other members. The former have the
addresses of deploy/haproxy.cfg, so that file is used as it is.
"""

from __future__ import annotations

import os
import subprocess
from abc import ABC, abstractmethod
from contextlib import ExitStack, suppress
from pathlib import Path
from signal import Signals
from subprocess import PIPE
from typing import Any

import pytest
from nodes import ZMESH, until
from redis import Redis, RedisError

needs_namespace = pytest.mark.skipif("ISOLATED" not in os.environ, reason="needs its own network namespace")

PASSWORD = "correct-horse-battery"
MEMBERS = (1, 2, 3)
NETWORKS = {"clients": "10.0.0", "mesh": "10.0.1"}


def ip(*commands: str, prefix: tuple[str, ...] = ()) -> None:
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def zmesh(member: int, *words: str) -> bytes:
    flags = ["--insecure", "--timeout=60s", f"--connect=tcp://10.0.1.{member}:7700"]
    return subprocess.check_output([ZMESH, *words, *flags])


def ask(member: int, *command: str, port: int = 6379) -> Any:
    """The reply of a Redis port, or None."""
    with (
        suppress(RedisError),
        Redis(f"10.0.0.{member}", port, password=PASSWORD, socket_timeout=60) as client,
    ):
        return client.execute_command(*command)
    return None


class Hosts(ABC):
    """Three hosts, their networks and their servers, which end with the stack."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        for bridge, network in NETWORKS.items():
            ip(f"link add {bridge} up type bridge", f"address add {network}.254/24 dev {bridge}")
            stack.callback(ip, f"link delete {bridge}")
        self.namespaces: dict[int, int] = {}
        self.servers: dict[int, list[subprocess.Popen[bytes]]] = {member: [] for member in MEMBERS}
        for member in MEMBERS:
            self.add_host(member)
            self.serve(member)

    @abstractmethod
    def serve(self, member: int) -> None:
        """Starts or restarts the servers of a host, with their data in the folder n1, n2 or n3."""

    def start(self, *command: str | Path, **options: Any) -> subprocess.Popen[bytes]:
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.folder, **options))
        self.stack.callback(process.kill)
        return process

    def start_server(self, member: int, *command: str | Path, **options: Any) -> subprocess.Popen[bytes]:
        self.servers[member].append(self.start(*self.inside(member), *command, **options))
        return self.servers[member][-1]

    def inside(self, member: int) -> tuple[str, ...]:
        return "nsenter", "--net", f"--target={self.namespaces[member]}"

    def add_host(self, member: int) -> None:
        # This process keeps the namespace while the servers restart.
        holder = self.start("unshare", "--net", "sh", "-c", "echo && exec cat", stdin=PIPE, stdout=PIPE)
        assert holder.stdout and holder.stdout.readline()
        self.namespaces[member] = pid = holder.pid
        commands = ["link set lo up"]
        for bridge, network in NETWORKS.items():
            ip(f"link add {bridge}{pid} up master {bridge} type veth peer {bridge} netns {pid}")
            commands += [f"address add {network}.{member}/24 dev {bridge}", f"link set {bridge} up"]
        # Valkey has one address for clients and peers. Traffic between hosts must still use the mesh.
        for peer in set(MEMBERS) - {member}:
            commands += [f"route add 10.0.0.{peer} via 10.0.1.{peer} src 10.0.0.{member}"]
        ip(*commands, prefix=self.inside(member))

    def signal(self, number: Signals, *members: int) -> None:
        for member in members:
            for server in self.servers[member]:
                server.send_signal(number)

    def cut_off(self, member: int) -> None:
        """Drops all packets between a member and the others. Its clients still reach it."""
        ip(f"link set mesh{self.namespaces[member]} nomaster")

    def reconnect(self, member: int) -> None:
        ip(f"link set mesh{self.namespaces[member]} master mesh")


class IsolatedCluster(Hosts):
    """A zmesh member on each host."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        (folder / "password").touch(0o600)
        (folder / "password").write_text(PASSWORD)
        super().__init__(folder, stack)
        for member in MEMBERS:
            zmesh(member, "kv", "list")

    def serve(self, member: int) -> None:
        command = [ZMESH, "serve", "--exit-with-parent", "--log-level=error", "--insecure", "--log-groups=1"]
        command += [f"--id=n{member}", f"--data-dir=n{member}", "--members=n1,n2,n3"]
        command += [f"--bind=tcp://10.0.1.{member}:7700", "--redis=0.0.0.0", "--redis-password-file=password"]
        command += ["--allow-plaintext"]
        command += [f"--peer=tcp://10.0.1.{peer}:7700" for peer in MEMBERS if peer != member]
        process = self.start_server(member, *command, stdin=PIPE, stdout=PIPE)
        assert process.stdout and process.stdout.readline().startswith(b"ready")

    def make_leader(self, member: int) -> None:
        zmesh(member, "member", "transfer", "--service=kv", f"n{member}")

    def cut_off(self, member: int) -> None:
        super().cut_off(member)
        until(lambda: (ask(member, "ROLE") or [None])[0] == b"slave")
