"""Members are killed or suspended: nothing that was acknowledged is lost or repeated."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from functools import partial

import pytest
from conftest import Cluster, wait_until

import zmesh
import zmesh.aio

WRITERS = 4


def test_acknowledged_writes_are_applied_once_across_failover(own_cluster: Cluster) -> None:
    """A counter and the log offsets reveal lost and duplicated writes."""
    stop = threading.Event()
    added, appended, unknown = [0] * WRITERS, [dict[int, str]() for _ in range(WRITERS)], []

    def write(writer: int, node: zmesh.Node) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            try:
                node.kv.add("counter", timeout=20)
                added[writer] += 1
                value = f"{writer}-{number}"
                appended[writer][node.log.append("records", value, timeout=20)] = value
            except zmesh.Error as error:
                unknown.append(error)

    def has_reached(target: int) -> bool:
        return min(added) > target

    with own_cluster.node() as node:
        writers = [threading.Thread(target=write, args=(writer, node)) for writer in range(WRITERS)]
        for writer in writers:
            writer.start()
        wait_until(lambda: min(added) > 20)
        for _ in range(2):
            own_cluster.kill_leader()
            target = max(added) + 20
            wait_until(partial(has_reached, target))
            own_cluster.start()
        stop.set()
        for writer in writers:
            writer.join()

        assert not unknown, "with 20 s for each write no outcome is unknown"
        assert int(node.kv.get("counter") or b"") == sum(added)
        kept = {record.offset: record.text for record in node.log.tail("records", timeout=1)}
        assert kept == {offset: value for one in appended for offset, value in one.items()}


def test_watch_misses_nothing_across_failover(own_cluster: Cluster) -> None:
    """With asyncio, a watch and a tail resume on other members."""

    async def scenario() -> None:
        async with zmesh.aio.Node(
            connect=own_cluster.addresses, cluster=own_cluster.name, timeout=20
        ) as node:
            async with node.kv.watch("k/") as changes:
                revisions = []
                for number in range(60):
                    if number == 20:
                        await asyncio.to_thread(own_cluster.kill_leader)
                    revisions.append(await node.kv.set(f"k/{number % 7}", str(number)))
                    await node.log.append("tailed", str(number))
                seen = [await changes.__anext__() for _ in revisions]
                assert [change.revision for change in seen] == revisions
                assert [change.value for change in seen] == [str(number).encode() for number in range(60)]
            tail = node.log.tail("tailed", timeout=1)
            assert [record.text async for record in tail] == [str(number) for number in range(60)]

    asyncio.run(scenario())


@pytest.mark.parametrize("is_killed", [False, True])
def test_everything_outlasts_the_leader(own_cluster: Cluster, is_killed: bool) -> None:
    """Unless it is killed, its links stay open, so only its silence reveals it."""
    with own_cluster.node(timeout=20) as node, own_cluster.node(timeout=20) as other:
        store, log = node.kv, node.log
        log.append("jobs", "before")
        plan, others_plan = node.documents.open("plan"), other.documents.open("plan")
        edits, tail = plan.changes(timeout=20), log.tail("jobs", timeout=20)
        with (
            store.lock("kept", ttl=20) as lock,
            store.watch("k", timeout=20) as changes,
            log.join("jobs", "g", timeout=20) as member,
        ):
            job = next(member)
            with contextlib.ExitStack() as stack:
                if is_killed:
                    own_cluster.kill_leader()
                else:
                    stack.enter_context(own_cluster.suspended(lambda it: it.get("_kv.role") == "leader"))
                revision = store.set("k", "v", lock=lock)
                job.ack()
                other.log.append("jobs", "after")
                version = others_plan.set([1])
                assert next(changes).revision == revision and next(edits).version == version
                assert [next(tail).text, next(tail).text] == ["before", "after"]
                job = next(member)
                assert (job.record.text, job.tries) == ("after", 1) and lock.held


def test_outage_loses_a_lock_and_ends_no_iteration(own_cluster: Cluster) -> None:
    """An iterator that cannot confirm that nothing is pending raises an error, and can then resume."""
    with own_cluster.node(timeout=1) as node:
        store = node.kv
        store.set("k", "before", timeout=20)
        changes, lock = store.watch("k", timeout=0.1), store.lock("outage", ttl=2, timeout=20)
        lock.acquire()
        with own_cluster.suspended(lambda labels: True):
            with pytest.raises(zmesh.Error) as caught:
                next(changes)
            assert caught.value.retry and lock.wait_lost(20)
        store.set("k", "after", timeout=20)
        assert next(changes).value == b"after" and not lock.held


def test_transaction_with_records_has_one_timeout(own_cluster: Cluster) -> None:
    """It asks the log about each topic before it commits, which must not add up."""
    with own_cluster.node(timeout=20) as node:
        node.kv.transact([zmesh.txn.append("known", "first")])
        appends = [zmesh.txn.append(f"topic-{number}", "late") for number in range(30)]
        with own_cluster.suspended(lambda labels: True), pytest.raises(zmesh.DeadlineExceeded) as caught:
            node.kv.transact(appends, timeout=1)
        assert caught.value.effect == "unknown" and "may have committed" in str(caught.value)


def test_lease_resumes_after_the_whole_cluster_was_down(own_cluster: Cluster) -> None:
    """A new leader restarts the TTL, so the lease has survived."""
    with own_cluster.node(timeout=20) as node, node.kv.lease(ttl=4) as lease:
        node.kv.set("present", "yes", lease=lease)
        own_cluster.run("cluster", "stop", "--dir", str(own_cluster.folder))
        wait_until(lambda: not lease.alive)
        own_cluster.start()
        wait_until(lambda: lease.alive)
        assert node.kv.get("present") == b"yes"
