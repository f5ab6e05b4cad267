"""Clients that are configured as in docs/guide/redis.md leave a leader that is killed or cut off.

.ci/failover runs this in a network namespace. Each member has another one, with one link to the clients and
one to the other members. The former have the addresses of deploy/haproxy.cfg, so that file is used as it is.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
from nodes import ZMESH, until
from redis import Redis, RedisError

pytestmark = pytest.mark.skipif("ISOLATED" not in os.environ, reason="needs its own network namespace")

HERE = Path(__file__).parent
PASSWORD = "correct-horse-battery"
MEMBERS = (1, 2, 3)
NETWORKS = {"clients": "10.0.0", "mesh": "10.0.1"}
WITH_SENTINEL = {
    "redis-py": (sys.executable, "with_redis_py.py"),
    "ioredis": ("node", "with_ioredis.cjs"),
    "redis-rb": ("ruby", "with_redis_rb.rb"),
    "phpredis": ("php", "with_phpredis.php"),
}
# The replies that each client must get before the fault, and again after it.
STEPS = 20


def ip(*commands: str, prefix: tuple[str, ...] = ()) -> None:
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def zmesh(member: int, *words: str) -> bytes:
    flags = ["--insecure", "--timeout=60s", f"--connect=tcp://10.0.1.{member}:7700"]
    return subprocess.check_output([ZMESH, *words, *flags])


class Run:
    """Three members, HAProxy, and their clients."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.clients: dict[str, subprocess.Popen[bytes]] = {}
        (folder / "password").touch(0o600)
        (folder / "password").write_text(PASSWORD)
        for bridge, network in NETWORKS.items():
            ip(f"link add {bridge} up type bridge", f"address add {network}.254/24 dev {bridge}")
            stack.callback(ip, f"link delete {bridge}")
        self.members = {member: self.serve(member) for member in MEMBERS}
        for member in MEMBERS:
            zmesh(member, "kv", "list")

    def start(self, *command: str | Path, sentinels: str = "", **pipes: Any) -> subprocess.Popen[bytes]:
        env = {**os.environ, "REDIS_PASSWORD": PASSWORD, "SENTINELS": sentinels}
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.folder, env=env, **pipes))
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

    def count(self, key: str, interpreter: str, program: str, sentinels: str = "") -> None:
        with (self.folder / key).open("w") as replies:
            command = interpreter, HERE / "failover" / program, key
            self.clients[key] = self.start(*command, sentinels=sentinels, stdout=replies)

    def replies(self, key: str) -> list[int]:
        return [int(line) for line in (self.folder / key).read_text().split("\n")[:-1]]

    def wait_for_progress(self) -> None:
        goals = {key: len(self.replies(key)) + STEPS for key in self.clients}

        def is_reached() -> bool:
            assert [key for key, client in self.clients.items() if client.poll() is not None] == []
            return all(len(self.replies(key)) >= goal for key, goal in goals.items())

        until(is_reached)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with ExitStack() as stack:
        yield Run(tmp_path, stack)


def ask(host: str, *command: str) -> Any:
    """The reply of a Redis port, or None."""
    with suppress(RedisError), Redis(host, password=PASSWORD, socket_timeout=60) as client:
        return client.execute_command(*command)
    return None


# A port that has answered SENTINEL closes its connections itself. In the last case, HAProxy has to.
@pytest.mark.parametrize(("fault", "sentinel"), [("killed", True), ("cut off", True), ("cut off", False)])
def test_clients_resume_and_no_acknowledged_write_is_missing(run: Run, fault: str, sentinel: bool) -> None:
    leader, *others = MEMBERS
    programs = WITH_SENTINEL if sentinel else {}
    run.start("haproxy", "-db", "-f", HERE.parents[2] / "deploy" / "haproxy.cfg")
    # Clients use the first Sentinel that responds, and HAProxy gives each member one of its three.
    for key, program in programs.items():
        run.count(key, *program, sentinels=" ".join(f"10.0.0.{member}" for member in MEMBERS))
    for member in MEMBERS:
        run.count(f"haproxy{member}", sys.executable, "with_redis_py.py")
    run.wait_for_progress()
    host = f"10.0.0.{leader}"
    names = {it["name"] for it in ask(host, "CLIENT LIST") if it["laddr"] == f"{host}:6379"}
    assert names >= programs.keys() and any(name.startswith("haproxy") for name in names)

    zmesh(leader, "member", "transfer", "--service=kv", f"n{leader}")
    if fault == "killed":
        run.members[leader].kill()
    else:
        ip(f"link set mesh{run.members[leader].pid} nomaster")
        until(lambda: (ask(host, "ROLE") or [None])[0] == b"slave")
    run.wait_for_progress()

    for key in run.clients:
        replies = run.replies(key)
        # After a lost increment, a reply would repeat. Gaps are increments whose reply was lost.
        assert replies == sorted(set(replies)), key
        assert all(int(ask(f"10.0.0.{member}", "GET", key)) >= replies[-1] for member in others), key
