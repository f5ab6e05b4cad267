"""The memory and the work of commands that handle many elements."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import re
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from nodes import Cluster, until
from redis import Redis, ResponseError
from redis.backoff import NoBackoff
from redis.retry import Retry

MEBIBYTES = 512
STEP = 1_000
# The default allows a script 10 s of CPU time, which the build of the tests needs for a large backlog.
SLOW_BUILD_WORK = 300

# For each type: how to add an element, how to read all, and further commands that handle many.
TYPES: dict[str, tuple[str, Callable[[int], list[object]], str, list[str]]] = {
    "zset": (
        "ZADD",
        lambda it: [it, f"member:{it}"],
        "ZRANGE k 0 -1 WITHSCORES",
        ["ZUNIONSTORE y 1 k", "ZUNION 1 k", "ZRANDMEMBER k -2000000", "ZPOPMIN k 300000"],
    ),
    # The store's ceiling sinks once a second, so the count varies. With longer fields, the reply can
    # exceed 30 MB, which is the largest with this memory.
    "hash": ("HSET", lambda it: [f"f:{it}", it], "HGETALL k", ["HRANDFIELD k 500000 WITHVALUES"]),
    "set": ("SADD", lambda it: [f"member:{it}"], "SMEMBERS k", ["SORT k ALPHA", "SPOP k 900000"]),
    "list": ("RPUSH", lambda it: [it % 2], "LRANGE k 0 -1", ["SORT k", "LREM k 0 1", "LPOP k 500000"]),
}


def peak_mebibytes(cluster: Cluster) -> int:
    """Without the pages of the binary, which the kernel drops when memory is short."""
    status = Path(f"/proc/{cluster.processes['n1'].pid}/status").read_text()
    peak, binary = (int(re.findall(rf"{it}:\s*(\d+)", status)[0]) for it in ["VmHWM", "RssFile"])
    return (peak - binary) // 1024


@pytest.mark.parametrize("kind", TYPES)
def test_collection_that_fills_the_store(tmp_path: Path, kind: str) -> None:
    add, element, read, others = TYPES[kind]
    with Cluster(tmp_path, ["n1"], f"--memory-max={MEBIBYTES}MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], protocol=2, socket_timeout=120)
        client.response_callbacks.clear()
        count = 0
        with contextlib.suppress(ResponseError):
            for start in itertools.count(0, STEP):
                words = (word for it in range(start, start + STEP) for word in element(it))
                client.execute_command(add, "k", *words)
                count += STEP
        assert count >= 600_000

        with ThreadPoolExecutor() as pool:
            lengths = set(pool.map(lambda _: len(client.execute_command(*read.split())), range(4)))
        assert lengths == {count * len(element(0))}
        assert peak_mebibytes(cluster) <= MEBIBYTES
        for command in ["COPY k y", "DUMP k", *others]:
            try:
                client.execute_command(*command.split())
            except ResponseError as error:
                assert re.search("--memory-max|kv limits", str(error)), command  # noqa: PT017
            assert peak_mebibytes(cluster) <= MEBIBYTES, command
        assert client.execute_command("DEL", "k") == 1


def test_concurrent_large_pops_wait_for_memory(tmp_path: Path) -> None:
    jobs = [b"%06d" % it * 80_000 for it in range(240)]
    script = "return redis.call('LPOP', KEYS[1], 20)"
    with Cluster(tmp_path, ["n1"], f"--memory-max={MEBIBYTES}MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], socket_timeout=120, retry=Retry(NoBackoff(), 0))
        for job in jobs:
            client.rpush("q", job)
        with ThreadPoolExecutor(12) as pool:
            pops = pool.map(
                lambda it: client.lpop("q", 20) if it % 4 else client.eval(script, 1, "q"), range(12)
            )
            assert sorted(itertools.chain.from_iterable(pops)) == jobs


def test_many_scripts_with_large_replies_finish(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The members keep few such replies at a time. The others wait, mostly without running."""
    jobs = [b"%06d" % it * 100_000 for it in range(200)]
    with Cluster(tmp_path, ["n1"], f"--memory-max={MEBIBYTES}MiB") as cluster:
        port, never = cluster.ports["n1"], Retry(NoBackoff(), 0)
        client = Redis("127.0.0.1", port, socket_timeout=120, retry=never, max_connections=len(jobs))
        for job in jobs:
            client.rpush("q", job)
        pop = "redis.log(redis.LOG_WARNING, 'a pop runs') return redis.call('LPOP', 'q')"
        with ThreadPoolExecutor(len(jobs)) as pool:
            assert sorted(pool.map(lambda _: client.eval(pop, 0), jobs)) == jobs
    assert len(jobs) <= capfd.readouterr().err.count("a pop runs") < 2 * len(jobs)


def test_writes_wait_behind_scripts_with_large_replies(tmp_path: Path) -> None:
    """The scripts keep the port's session full for longer than the timeout of a plain write."""
    value, count = b"x" * 600_000, 600
    with Cluster(tmp_path, ["n1"], "--memory-max=2GiB") as cluster:
        port, never = cluster.ports["n1"], Retry(NoBackoff(), 0)
        client = Redis("127.0.0.1", port, socket_timeout=120, retry=never, max_connections=count + 1)
        client.set("v", value)
        get = "redis.call('INCR', 'runs') return redis.call('GET', 'v')"
        with ThreadPoolExecutor(count) as pool:
            scripts, writes = [pool.submit(lambda: client.eval(get, 0) == value) for _ in range(count)], 0
            while not all(it.done() for it in scripts):
                writes += 1
                assert client.incr("writes") == writes
        assert all(it.result() for it in scripts)
        assert client.get("runs") == b"%d" % count


def test_slow_consumers_lose_no_job(tmp_path: Path) -> None:
    """Their unsent replies need more than the port's memory for replies."""
    script = b"""EVAL "return redis.call('LPOP', 'q')" 0\r\n"""
    large = [b"%06d" % it * 1_000_000 for it in range(6)]
    small = [b"%06d" % it * 150_000 for it in range(6, 46)]
    with Cluster(tmp_path, ["n1"], f"--memory-max={MEBIBYTES}MiB", "--memory-messages=80MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], socket_timeout=120)
        consumers: list[socket.socket] = []
        for jobs, pop in [(large, b"LPOP q\r\n"), (small, script)]:
            for job in jobs:
                client.rpush("q", job)
            for _ in jobs:
                consumers.append(consumer := socket.socket())
                consumer.settimeout(120)
                consumer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
                consumer.connect(("127.0.0.1", cluster.ports["n1"]))
                consumer.sendall(pop)
            # The consumers are slow.
            time.sleep(len(jobs) / 4)

        def receive(consumer: socket.socket) -> bytes:
            with consumer, consumer.makefile("rb") as replies:
                header = replies.readline()
                assert header.startswith(b"$"), header
                return replies.read(int(header[1:]))

        with ThreadPoolExecutor(len(consumers)) as pool:
            assert sorted(pool.map(receive, consumers)) == large + small


@pytest.mark.parametrize("members", [["n1"], ["n1", "n2", "n3"]], ids=len)
def test_script_writes_more_than_may_be_uncommitted(tmp_path: Path, members: list[str]) -> None:
    fill = "local v = string.rep('x', 1000) for i = 1, 30000 do redis.call('SET', 'k' .. i, v) end"
    with Cluster(tmp_path, members, f"--memory-max={MEBIBYTES}MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], socket_timeout=120, retry=Retry(NoBackoff(), 0))
        with ThreadPoolExecutor() as pool:
            script, writes = pool.submit(client.eval, fill, 0), 0
            while not script.done():
                writes += 1
                assert client.incr("writes") == writes
            script.result()
        assert client.exists("k1", "k30000") == 2


def test_script_moves_a_backlog_within_memory(tmp_path: Path) -> None:
    move = """for _, id in ipairs(redis.call('ZRANGE', 'delayed', 0, -1)) do
        redis.call('ZREM', 'delayed', id)
        redis.call('LPUSH', 'wait', id)
        redis.call('HSET', 'job:' .. id, 'delay', 0, 'state', 'waiting')
    end"""
    with Cluster(tmp_path, ["n1"], f"--memory-max={MEBIBYTES}MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], socket_timeout=120, retry=Retry(NoBackoff(), 0))
        client.config_set("work-limit", SLOW_BUILD_WORK)
        for start in range(0, 100_000, STEP):
            pipeline = client.pipeline(transaction=False)
            for it in range(start, start + STEP):
                pipeline.hset(f"job:{it}", mapping={"name": "mail", "data": "x" * 105, "delay": 5, "ts": it})
            pipeline.zadd("delayed", {str(it): it * 7_919 % 100_000 for it in range(start, start + STEP)})
            pipeline.execute()
        client.eval(move, 0)
        assert (client.llen("wait"), client.zcard("delayed")) == (100_000, 0)
        assert peak_mebibytes(cluster) < MEBIBYTES


def test_script_reuses_the_memory_of_earlier_ones(tmp_path: Path) -> None:
    """The first backlog is moved, and leaves too little memory for the second."""
    move = """for _, id in ipairs(redis.call('ZRANGE', 'delayed', 0, -1)) do
        redis.call('ZREM', 'delayed', id)
        redis.call('LPUSH', 'wait', id)
        redis.call('HSET', 'job:' .. id, 'state', 'waiting')
    end"""
    ids = [hashlib.sha256(b"%d" % it).hexdigest()[:36] for it in range(125_000)]
    with Cluster(tmp_path, ["n1"], f"--memory-max={MEBIBYTES}MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], socket_timeout=120, retry=Retry(NoBackoff(), 0))
        client.config_set("work-limit", SLOW_BUILD_WORK)

        def fill_and_move() -> None:
            for start in range(0, len(ids), STEP):
                client.zadd("delayed", {it: start + at for at, it in enumerate(ids[start : start + STEP])})
            client.eval(move, 0)

        fill_and_move()
        with pytest.raises(ResponseError, match="--memory-max"):
            fill_and_move()
        assert (client.llen("wait"), client.zcard("delayed")) == (len(ids), len(ids))
        assert peak_mebibytes(cluster) < MEBIBYTES


def test_work_of_short_commands_makes_a_snapshot_due(tmp_path: Path) -> None:
    """Otherwise a restart would repeat all of it."""
    with Cluster(tmp_path, ["n1"], "--snapshot-bytes=1MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], socket_timeout=120)
        client.sadd("a", *range(500))
        client.sadd("b", *range(500, 1_000))
        for _ in range(500):
            client.sinterstore("both", ["a", "b"])
        until(lambda: json.loads(cluster.run("status", "--json"))["replica"]["snapshot_bytes"])


MOVE = """
local due = redis.call(ARGV[1], KEYS[1], 0, -1)
redis.call('del', KEYS[1])
for at = 1, #due, 200 do redis.call('rpush', KEYS[2], unpack(due, at, math.min(at + 199, #due))) end
return ARGV[1] == 'zrange' and due or #due
"""


@pytest.mark.parametrize(("read", "size"), [("zrange", 850), ("zrange", 500_000), ("lrange", 5_000)])
def test_script_moves_a_backlog_that_fills_a_third_of_the_store(tmp_path: Path, read: str, size: int) -> None:
    with Cluster(tmp_path, ["n1"], f"--memory-max={MEBIBYTES}MiB") as cluster:
        client = Redis("127.0.0.1", cluster.ports["n1"], socket_timeout=120)
        until(lambda: client.info("memory")["maxmemory"] < MEBIBYTES << 20)
        jobs: list[bytes] = []
        while (memory := client.info("memory"))["used_memory"] < memory["maxmemory"] / 3:
            added = [b"%08d" % (len(jobs) + it) + b"x" * size for it in range(500_000 // size)]
            if read == "zrange":
                client.zadd("due", dict.fromkeys(added, 0))
            else:
                client.rpush("due", *added)
            jobs += added
        assert client.eval(MOVE, 2, "due", "ready", read) == (jobs if read == "zrange" else len(jobs))
        assert (client.llen("ready"), client.lindex("ready", -1)) == (len(jobs), jobs[-1])
        assert peak_mebibytes(cluster) < MEBIBYTES
