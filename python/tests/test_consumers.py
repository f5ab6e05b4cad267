"""A consumer loses no record and no attempt, whether it is slow, cancelled, suspended or drained."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import Cluster, wait_until

import zmesh
import zmesh.aio


def _take_all(node: zmesh.Node, topic: str) -> list[tuple[str, int]]:
    with node.log.join(topic, "g", timeout=0) as member:
        return sorted((job.record.text, job.tries) for job in member)


def test_cancelled_wait_strands_no_job(cluster: Cluster) -> None:
    """Every job arrives as a first attempt."""

    async def scenario() -> list[int]:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            await node.log.append_batch("polled", [str(number) for number in range(40)])
            tries: list[int] = []
            timeouts = itertools.cycle([0.0005, 0.001, 0.002, 1])
            async with node.log.join("polled", "g", prefetch=2) as member:
                while len(tries) < 40:
                    with contextlib.suppress(asyncio.TimeoutError):
                        job = await asyncio.wait_for(member.__anext__(), next(timeouts))
                        tries.append(job.tries)
                        await job.ack()
            return tries

    assert asyncio.run(asyncio.wait_for(scenario(), 25)) == [1] * 40


def test_leaving_returns_the_unsettled_records(node: zmesh.Node) -> None:
    """Only a record that the application has seen counts as an attempt. Dropping one is no failure."""
    node.log.append_batch("left", ["a", "b", "c"])
    with node.log.join("left", "g", timeout=20) as member:
        next(member)
        kept = next(member)
    assert _take_all(node, "left") == [("a", 2), ("b", 2), ("c", 1)]
    with pytest.raises(zmesh.LockLost):
        kept.ack()


def test_prefetched_record_outlasts_a_slow_predecessor(node: zmesh.Node) -> None:
    """Its time is extended while it waits for its turn."""
    node.log.append_batch("slow", ["a", "b"])
    node.log.create_group("slow", "g", zmesh.GroupOptions(ack_timeout=2, tries_max=1))
    with node.log.join("slow", "g", timeout=20) as member:
        assert member.options.ack_timeout == 2
        slow = next(member)
        wait_until(lambda: node.log.dead_letters("slow", "g"))
        assert node.log.dead_letters("slow", "g") == [slow.record.offset]
        next(member).ack()


def test_consumers_of_one_node_do_not_replace_each_other(node: zmesh.Node) -> None:
    """Each has a name of its own."""
    node.log.append_batch("siblings", ["a", "b"])
    one, other = (node.log.join("siblings", "g", prefetch=1, timeout=20) for _ in range(2))
    with one, other, next(one) as first, next(other) as second:
        assert (first.record.text, second.record.text) == ("a", "b")


def test_consumer_without_prefetch_reserves_no_second_record(node: zmesh.Node) -> None:
    """Another consumer could process it meanwhile."""
    node.log.append_batch("fair", [str(number) for number in range(200)])
    # Nothing is acknowledged, and no record must return on a slow machine.
    node.log.create_group("fair", "g", zmesh.GroupOptions(ack_timeout=600))
    one, other = (node.log.join("fair", "g", prefetch=1, timeout=20) for _ in range(2))
    with one, other:
        assert [next(member).record.offset for member in [one, other] * 100] == list(range(200))


def test_drain_waits_for_the_job_in_progress(cluster: Cluster, node: zmesh.Node) -> None:
    """The loop then ends, and the prefetched records go to another consumer."""
    node.log.append_batch("drained", ["a", "b", "c"])
    with ThreadPoolExecutor() as pool, cluster.node() as own, own.log.join("drained", "g") as member:
        with next(member):
            drained = pool.submit(own.drain)
            with node.log.join("drained", "g", timeout=20) as other:
                taken = [next(other), next(other)]
                assert sorted((job.record.text, job.tries) for job in taken) == [("b", 1), ("c", 1)]
            assert list(member) == [] and not drained.done()
        assert drained.result() == 0


_SUSPENDED = """
import os, signal, sys, zmesh
with zmesh.Node(connect=sys.argv[2:], cluster=sys.argv[1], timeout=20) as node:
    with node.log.join("silent", "g", prefetch=1, timeout=20) as member:
        job = next(member)
        print(job.record.text, flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
        job.ack()
        print(next(member).record.text)
"""


def test_timed_out_consumer_rejoins(cluster: Cluster, node: zmesh.Node) -> None:
    """It can still settle its deliveries, unless they were redelivered to another consumer."""
    node.log.append_batch("silent", ["a", "b"])
    node.log.create_group("silent", "g", zmesh.GroupOptions(session_timeout=1))
    words = [sys.executable, "-c", _SUSPENDED, cluster.name, *cluster.addresses]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout and worker.stdout.readline() == "a\n"
            wait_until(lambda: cluster.command("log", "groups", "list", "silent")[0]["members"] == 0)
        finally:
            worker.send_signal(signal.SIGCONT)
        assert worker.stdout.read() == "b\n"
