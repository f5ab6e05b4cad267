"""Clients that are configured as in docs/guide/redis.md leave a leader that is killed or cut off.

.ci/steps/failover runs this in a network namespace. test_outages.py compares the same clients with Valkey.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from signal import SIGKILL

import pytest
from isolated import MEMBERS, PASSWORD, IsolatedCluster, ask, needs_namespace
from nodes import until

pytestmark = needs_namespace

HERE = Path(__file__).parent
WITH_SENTINEL = {
    "redis-py": (sys.executable, "with_redis_py.py"),
    "ioredis": ("node", "with_ioredis.cjs"),
    "node-redis": ("node", "with_node_redis.cjs"),
    "redis-rb": ("ruby", "with_redis_rb.rb"),
    "phpredis": ("php", "with_phpredis.php"),
}
if os.environ.get("CLASSPATH"):
    WITH_SENTINEL["jedis"] = ("java", "WithJedis.java")
# The replies that each client must get before the fault, and again after it.
STEPS = 20


class Run(IsolatedCluster):
    """Three members, HAProxy, and their clients."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder, stack)
        self.clients: dict[str, subprocess.Popen[bytes]] = {}

    def count(self, key: str, interpreter: str, program: str, sentinels: str = "") -> None:
        env = {**os.environ, "REDIS_PASSWORD": PASSWORD, "SENTINELS": sentinels, "MASTER_NAME": "orders"}
        with (self.folder / key).open("w") as replies:
            command = interpreter, HERE / "failover" / program, key
            self.clients[key] = self.start(*command, env=env, stdout=replies)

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


# A port that has answered SENTINEL closes its connections itself. In the last case, HAProxy has to.
@pytest.mark.parametrize(("fault", "sentinel"), [("killed", True), ("cut off", True), ("cut off", False)])
def test_clients_resume_and_no_acknowledged_write_is_missing(run: Run, fault: str, sentinel: bool) -> None:
    leader, *others = MEMBERS
    # The first port that a Sentinel client reaches becomes the primary.
    if sentinel:
        assert ask(leader, "SENTINEL GET-MASTER-ADDR-BY-NAME", "orders") == (b"10.0.0.1", 6379)
    programs = WITH_SENTINEL if sentinel else {}
    configuration = HERE.parents[2] / "deploy" / "haproxy.cfg"
    run.start("haproxy", "-db", "-f", configuration, env={**os.environ, "REDIS_PASSWORD": PASSWORD})
    # HAProxy gives each member one of its three clients.
    for key, program in programs.items():
        run.count(key, *program, sentinels=" ".join(f"10.0.0.{member}" for member in MEMBERS))
    for member in MEMBERS:
        run.count(f"haproxy{member}", sys.executable, "with_redis_py.py")
    run.wait_for_progress()
    names = {it["name"] for it in ask(leader, "CLIENT LIST") if it["laddr"] == f"10.0.0.{leader}:6379"}
    assert names >= programs.keys() and any(name.startswith("haproxy") for name in names)

    run.make_leader(leader)
    if fault == "killed":
        run.signal(SIGKILL, leader)
    else:
        run.cut_off(leader)
    run.wait_for_progress()

    for key in run.clients:
        replies = run.replies(key)
        # After a lost increment, a reply would repeat. Gaps are increments whose reply was lost.
        assert replies == sorted(set(replies)), key
        assert all(int(ask(member, "GET", key)) >= replies[-1] for member in others), key
