"""The second promise, for members: those of the latest release are replaced one by one, under load.

The chaos tests and the data matrix upgrade new clusters. This upgrades the stored secure one.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import redis
from cluster import Cluster
from content import assert_holds, stored_by
from releases import LATEST
from sandbox import Process, Sandbox, eventually

# Jobs of each service between two steps of the upgrade.
PROGRESS = 5


class Service:
    """Runs load.py."""

    def __init__(self, cluster: Cluster, name: str, variables: dict[str, str]) -> None:
        self.cluster = cluster
        self.name = name
        command = [sys.executable, str(Path(__file__).with_name("load.py")), name]
        self.process: Process = cluster.sandbox.start(command, cluster.folder, variables)

    def count(self) -> int:
        self.process.require_running()
        return sum(map(int, self.cluster.values(f"kv list load/{self.name}")))

    def wait_for_progress(self) -> None:
        goal = self.count() + PROGRESS

        def check() -> None:
            assert self.count() >= goal, self.process.report("makes no progress")

        eventually(check)


@dataclass
class RedisWriter:
    """Sends transactions to the port of each member in turn, until the file `stop` exists."""

    cluster: Cluster
    acknowledged: set[int] = field(default_factory=set)
    attempted: int = 0

    def run(self) -> None:
        while not (self.cluster.folder / "stop").exists():
            time.sleep(0.02)
            self.attempted += 1
            try:
                self.write(self.attempted)
            except redis.ConnectionError:
                continue
            except redis.ResponseError as error:
                if not isinstance(error, redis.exceptions.TryAgainError) and "UNCERTAIN" not in str(error):
                    raise

    def write(self, number: int) -> None:
        members = self.cluster.members
        connection = self.cluster.connect_redis(members[number % len(members)])
        for line in "MULTI", f"RPUSH load:list {number}", f"SADD load:set {number}":
            connection(line)
        connection("EXEC")
        self.acknowledged.add(number)

    def assert_each_took_effect_once(self) -> None:
        listed = sorted(map(int, self.cluster.redis("LRANGE load:list 0 -1")))
        assert listed == sorted(map(int, self.cluster.redis("SMEMBERS load:set")))
        assert self.acknowledged and self.acknowledged <= set(listed)


@pytest.mark.full
def test_stored_members_are_replaced_one_by_one_under_load(sandbox: Sandbox) -> None:
    if "ZMESH_RELEASED" not in os.environ:
        pytest.skip(f"needs the binary of {LATEST}")
    LATEST.unpack(sandbox.folder)
    cluster = Cluster(sandbox, "stopped")
    cluster.start(binary=Path(os.environ["ZMESH_RELEASED"]))
    services = [Service(cluster, "current", {})]
    if package := os.environ.get("ZMESH_RELEASED_PYTHON"):
        services.append(Service(cluster, "released", {"PYTHONPATH": package}))

    def wait_for_progress() -> None:
        for service in services:
            service.wait_for_progress()

    writer = RedisWriter(cluster)
    with ThreadPoolExecutor() as threads:
        writing = threads.submit(writer.run)
        try:
            for member in cluster.members:
                wait_for_progress()
                cluster.stop(member)
                cluster.start(member)
                cluster.wait_until_replicas_agree()
            cluster.wait_for_highest_level()
            wait_for_progress()
        finally:
            (cluster.folder / "stop").touch()
    writing.result()
    for service in services:
        service.process.wait()
    writer.assert_each_took_effect_once()
    assert_holds(stored_by(LATEST).portable(cluster), LATEST.folder / "portable.json")
