"""Locks and elections behave as in Rust, also when their node is closed or drained."""

from __future__ import annotations

import asyncio
import gc
import math
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import Cluster, wait_until

import zmesh
import zmesh.aio


def test_free_lock_is_acquired_without_waiting(node: zmesh.Node) -> None:
    """A lock whose name extends another's after a slash is a different lock."""
    with node.kv.lock("jobs/eu"), node.kv.lock("jobs", timeout=0) as lock:
        assert 0 < lock.time_left <= 10 and not lock.wait_lost(0)
        with pytest.raises(zmesh.DeadlineExceeded) as caught:
            node.kv.lock("jobs", timeout=0).acquire()
        assert caught.value.effect == "none"
    assert not lock.held and node.kv.count("_lock/jobs/") == 0


def test_election_publishes_the_value_of_its_winner(node: zmesh.Node) -> None:
    """The next candidate takes over when the winner resigns."""
    store = node.kv
    assert store.elected("chief") is None
    second = store.elect("chief", "b")
    with ThreadPoolExecutor() as pool, store.elect("chief", "a") as first:
        campaign, resigned = pool.submit(second.acquire), pool.submit(first.wait_lost, 20)
        wait_until(lambda: store.count("_lock/chief/") == 2)
        winner = store.elected("chief")
        assert winner and (winner.text, winner.created) == ("a", first.token)
    campaign.result()
    winner = store.elected("chief")
    assert resigned.result() and winner and winner.text == "b" and second.token > first.token
    second.release()


def test_lock_lasts_until_its_node_is_closed(cluster: Cluster, node: zmesh.Node) -> None:
    """Garbage collection does not release it, and its successor does not wait for the TTL."""
    with cluster.node() as holder:
        holder.kv.lock("unreferenced", ttl=3600).acquire()
        lock = holder.kv.lock("referenced", ttl=3600).__enter__()
        holder.kv.set("leased", "x", lease=holder.kv.lease(ttl=3600).__enter__())
        gc.collect()
        assert node.kv.elected("unreferenced")
    with node.kv.lock("unreferenced", timeout=20), pytest.raises(zmesh.LockLost):
        lock.release()
    wait_until(lambda: node.kv.get("leased") is None)


def test_drain_takes_the_lock_from_its_holder(cluster: Cluster, node: zmesh.Node) -> None:
    """That counts as an interruption, unlike the end of a lease. A waiter leaves the queue."""
    with ThreadPoolExecutor() as pool, cluster.node() as holder:
        lock = holder.kv.lock("drained", ttl=3600).__enter__()
        lease = holder.kv.lease(ttl=3600).__enter__()
        waiter = pool.submit(holder.kv.lock("drained", timeout=math.inf).acquire)
        wait_until(lambda: node.kv.count("_lock/drained/") == 2)
        assert holder.drain() == 1 and not lock.held and not lease.alive
        with pytest.raises(zmesh.Error, match="SHUTTING_DOWN"):
            waiter.result()
        assert node.kv.count("_lock/drained/") == 0


def test_cancellation_leaves_no_lock_behind(cluster: Cluster) -> None:
    """An acquisition or a release is cancelled at varying points."""

    async def scenario() -> None:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as own:

            async def hold() -> None:
                async with own.kv.lock("cancelled", ttl=3600):
                    pass

            for turn in range(40):
                task = asyncio.create_task(hold())
                await asyncio.sleep(turn / 2000)
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
            await hold()

    asyncio.run(scenario())


def test_threads_that_share_a_lock_object_wait_for_each_other(node: zmesh.Node) -> None:
    lock = node.kv.lock(node.id, timeout=60)

    def increment(_: int) -> None:
        with lock:
            node.kv.set(node.id, str(int(node.kv.get(node.id) or 0) + 1), lock=lock)

    with ThreadPoolExecutor(4) as pool:
        with lock:
            done = pool.map(increment, range(8))
            wait_until(lambda: node.kv.count(f"_lock/{node.id}/") == 5)
            with pytest.raises(RuntimeError, match="already held"):
                lock.acquire()
        list(done)
    assert node.kv.get(node.id) == b"8"


def test_thread_that_lost_a_shared_lock_does_not_use_that_of_its_successor(node: zmesh.Node) -> None:
    lock = node.kv.lock(node.id, timeout=60)
    with ThreadPoolExecutor(1) as successor:
        lock.acquire()
        node.kv.clear(lock.key)
        successor.submit(lock.acquire).result()
        with pytest.raises(zmesh.LockLost):
            node.kv.set(node.id, "stale", lock=lock)
        with pytest.raises(zmesh.LockLost):
            lock.release()
        successor.submit(lock.release).result()


def test_subtask_is_fenced_by_the_acquisition_of_its_creator(cluster: Cluster) -> None:
    async def scenario() -> None:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=30) as node:
            kv, shared = node.kv, node.kv.lock(node.id)
            first = await shared.__aenter__()
            await asyncio.gather(kv.clear(first.key, lock=shared))
            second = await asyncio.create_task(shared.__aenter__())
            for lock in (first, shared):
                with pytest.raises(zmesh.LockLost):
                    await asyncio.gather(kv.set(node.id, "stale", lock=lock))
            await kv.set(node.id, "fresh", lock=second)

    asyncio.run(scenario())


def test_other_thread_must_name_one_of_several_acquisitions(node: zmesh.Node) -> None:
    shared = node.kv.lock(node.id, timeout=60)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()  # A thread that starts later may inherit the context.
        with shared as first:
            pool.submit(node.kv.set, node.id, "only", lock=shared).result()
        with shared as second:
            pool.submit(node.kv.set, node.id, "fresh", lock=second).result()
            for lock in (first, shared):
                with pytest.raises(zmesh.LockLost):
                    pool.submit(node.kv.set, node.id, "stale", lock=lock).result()
            second.release()
            second.acquire()
            node.kv.set(node.id, "again", lock=second)


def test_thread_that_was_refused_a_shared_lock_cannot_release_it(node: zmesh.Node) -> None:
    lock = node.kv.lock("refused", ttl=30, timeout=0)

    def intrude() -> None:
        with pytest.raises(zmesh.DeadlineExceeded):
            lock.acquire()
        with pytest.raises(RuntimeError, match="not held by this caller"):
            lock.release()

    with lock, ThreadPoolExecutor(1) as threads:
        threads.submit(intrude).result()
        assert lock.held
