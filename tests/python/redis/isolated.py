"""Three members that can be cut off from each other. The caller must have its own network namespace.

Each member has another one, with one link to the clients and one to the other members. The former have the
addresses of deploy/haproxy.cfg, so that file is used as it is.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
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


def ask(member: int, *command: str) -> Any:
    """The reply of a Redis port, or None."""
    with suppress(RedisError), Redis(f"10.0.0.{member}", password=PASSWORD, socket_timeout=60) as client:
        return client.execute_command(*command)
    return None


class IsolatedCluster:
    """The members and their networks, which end with the stack."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        (folder / "password").touch(0o600)
        (folder / "password").write_text(PASSWORD)
        for bridge, network in NETWORKS.items():
            ip(f"link add {bridge} up type bridge", f"address add {network}.254/24 dev {bridge}")
            stack.callback(ip, f"link delete {bridge}")
        self.members = {member: self.serve(member) for member in MEMBERS}
        for member in MEMBERS:
            zmesh(member, "kv", "list")

    def start(self, *command: str | Path, **options: Any) -> subprocess.Popen[bytes]:
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.folder, **options))
        self.stack.callback(process.kill)
        return process

    def serve(self, member: int) -> subprocess.Popen[bytes]:
        command = [ZMESH, "serve", "--exit-with-parent", "--log-level=error", "--insecure", "--log-groups=1"]
        command += [f"--id=n{member}", f"--data-dir=n{member}", "--members=n1,n2,n3"]
        command += [f"--bind=tcp://10.0.1.{member}:7700", "--redis=0.0.0.0", "--redis-password-file=password"]
        command += [f"--peer=tcp://10.0.1.{peer}:7700" for peer in MEMBERS if peer != member]
        # The shell reports that it is in the namespace, and waits for its links.
        shell = ["unshare", "--net", "sh", "-c", 'echo && read -r _ && exec "$@"', "-"]
        process = self.start(*shell, *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        assert process.stdin and process.stdout and process.stdout.readline()
        inside = ("nsenter", "--net", f"--target={process.pid}")
        for bridge, network in NETWORKS.items():
            link = f"{bridge}{process.pid}"
            ip(f"link add {link} up master {bridge} type veth peer {bridge} netns {process.pid}")
            ip(f"address add {network}.{member}/24 dev {bridge}", f"link set {bridge} up", prefix=inside)
        process.stdin.write(b"\n")
        assert process.stdout.readline().startswith(b"ready")
        return process

    def make_leader(self, member: int) -> None:
        zmesh(member, "member", "transfer", "--service=kv", f"n{member}")

    def cut_off(self, member: int) -> None:
        """Drops all packets between a member and the others. Its clients still reach it."""
        ip(f"link set mesh{self.members[member].pid} nomaster")
        until(lambda: (ask(member, "ROLE") or [None])[0] == b"slave")
