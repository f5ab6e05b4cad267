"""Pops that the leader has accepted when it loses its majority."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from nodes import Cluster, until
from redis.backoff import NoBackoff
from redis.retry import Retry

MEMBERS = ["n1", "n2", "n3"]
JOBS = [b"small", b"large" * 40_000]


def test_jobs_of_clients_that_time_out_are_put_back(tmp_path: Path) -> None:
    pops = {"a": "LPOP a", "b": "BRPOP b 0", "c": "LMPOP 1 c LEFT COUNT 2"}
    with Cluster(tmp_path, MEMBERS, "--election-timeout=1s") as cluster, ThreadPoolExecutor(3) as pool:
        leader = cluster.leader()
        client = redis.Redis(port=cluster.ports[leader])
        worker = redis.Redis(port=cluster.ports[leader], socket_timeout=3, retry=Retry(NoBackoff(), 0))
        for key in pops:
            client.rpush(key, *JOBS)
        followers = [name for name in MEMBERS if name != leader]
        for name in followers:
            cluster.kill(name)
        for popping in [pool.submit(worker.execute_command, *it.split()) for it in pops.values()]:
            with pytest.raises(redis.TimeoutError):
                popping.result()

        # Only the former leader can win, because its log has the pops.
        cluster.start(followers[0])
        cluster.run("kv", "list", "--timeout=60s")
        until(lambda: all(client.lrange(key, 0, -1) == JOBS for key in pops))
