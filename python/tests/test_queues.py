"""Job queues: scheduled records, ordering by key, workers, and transactions over store and log."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import queue
import threading
import time

import pytest
from conftest import Cluster, wait_until

import zmesh
import zmesh.aio
from zmesh import txn

QUICK = zmesh.Backoff(initial=0.01, jitter=0)


def test_scheduled_record_arrives_when_due_unless_cancelled(node: zmesh.Node) -> None:
    log, began = node.log, time.monotonic()
    never = log.schedule("due", "never", at=time.time() + 3600, key="k", headers={"a": "b"})
    log.schedule("due", "later", after=0.3)
    (pending,) = log.scheduled("due", limit=1)
    assert (pending.id, pending.key, pending.value, pending.headers["a"]) == (never, "k", b"never", "b")
    assert next(log.tail("due")).text == "later"
    assert time.monotonic() - began >= 0.3
    assert [log.cancel("due", never), log.cancel("due", never)] == [True, False]
    assert log.scheduled("due") == []
    with pytest.raises(TypeError, match="either"):
        log.schedule("due", "when?")
    with pytest.raises(zmesh.Error):
        log.schedule("due", "too late", after=float("inf"))


def test_worker_keeps_the_order_of_a_key_through_failures(node: zmesh.Node) -> None:
    node.log.create_group("ordered", "g", backoff=QUICK, ordered_by_key=True)
    node.log.append_batch("ordered", [(f"k{number % 3}", str(number)) for number in range(30)])
    done: queue.Queue[int] = queue.Queue()

    def handle(job: zmesh.Delivery) -> None:
        if job.tries == 1 and job.record.offset % 4 == 0:
            raise ValueError("planned")
        done.put(job.record.offset)

    with node.log.worker("ordered", "g", handle, concurrency=8):
        offsets = [done.get(timeout=20) for _ in range(30)]
    for key in range(3):
        assert [offset for offset in offsets if offset % 3 == key] == list(range(key, 30, 3))


def test_worker_extends_slow_jobs_and_drains(node: zmesh.Node) -> None:
    node.log.create_group("slow", "g", zmesh.GroupOptions(ack_timeout=1))
    node.log.append_batch("slow", ["a", "b", "c"])
    started, tries = threading.Barrier(4), []

    def handle(job: zmesh.Delivery) -> None:
        started.wait(20)
        time.sleep(2)
        tries.append(job.tries)

    with node.log.worker("slow", "g", handle, concurrency=3):
        started.wait(20)
    assert tries == [1, 1, 1]
    with node.log.join("slow", "g", timeout=0) as member:
        assert list(member) == []


def test_dead_letter_can_be_inspected(node: zmesh.Node) -> None:
    node.log.create_group("failing", "g", zmesh.GroupOptions(tries_max=2), backoff=QUICK)
    node.log.append("failing", "poison", key="k")
    with node.log.worker("failing", "g", lambda job: 1 / 0):
        wait_until(lambda: node.log.dead_letters("failing", "g"))
    (letter,) = node.log.dead_records("failing", "g")
    assert letter.record and (letter.tries, letter.record.key, letter.record.text) == (2, "k", "poison")


def test_generator_is_no_handler(node: zmesh.Node) -> None:
    """Its body would not run, so its jobs must not be acknowledged."""
    node.log.create_group("lazy", "g", zmesh.GroupOptions(tries_max=1))
    node.log.append("lazy", "job")
    with node.log.worker("lazy", "g", lambda job: (yield job)):
        wait_until(lambda: node.log.dead_letters("lazy", "g") == [0])


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, asyncio.CancelledError])
def test_no_exception_ends_a_thread_of_a_worker(node: zmesh.Node, kind: type[BaseException]) -> None:
    node.log.create_group(kind.__name__, "g", backoff=QUICK)
    node.log.append(kind.__name__, "job")
    tries: queue.Queue[int] = queue.Queue()

    def handle(job: zmesh.Delivery) -> None:
        tries.put(job.tries)
        if job.tries == 1:
            raise kind

    with node.log.worker(kind.__name__, "g", handle):
        assert [tries.get(timeout=20), tries.get(timeout=20)] == [1, 2]


def test_handler_that_cancels_its_task_fails_only_its_job(cluster: Cluster) -> None:
    async def scenario() -> list[int]:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            tries: asyncio.Queue[int] = asyncio.Queue()

            async def handle(job: zmesh.aio.Delivery) -> None:
                tries.put_nowait(job.tries)
                if job.tries == 1 and (task := asyncio.current_task()):
                    task.cancel()
                    await asyncio.sleep(60)
                if job.tries == 2:
                    raise SystemExit

            await node.log.create_group("cancelled", "g", backoff=QUICK)
            await node.log.append("cancelled", "job")
            async with node.log.worker("cancelled", "g", handle):
                return [await tries.get() for _ in range(3)]

    assert asyncio.run(asyncio.wait_for(scenario(), 25)) == [1, 2, 3]


def test_closed_node_returns_the_running_jobs(cluster: Cluster, node: zmesh.Node) -> None:
    node.log.create_group("returned", "g", zmesh.GroupOptions(ack_timeout=600, session_timeout=600))
    node.log.append("returned", "job")
    started, end = threading.Event(), threading.Event()

    def handle(_: zmesh.Delivery) -> None:
        started.set()
        end.wait()

    other = zmesh.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20)
    with contextlib.suppress(zmesh.Error), other.log.worker("returned", "g", handle):
        assert started.wait(20)
        other.close()
    with node.log.join("returned", "g", timeout=5) as member:
        tries = [job.tries for job in itertools.islice(member, 1)]
    end.set()
    assert tries == [1]


def test_interrupt_ends_the_wait_for_a_drain(cluster: Cluster, node: zmesh.Node) -> None:
    """The second Ctrl-C of a program that drains at the first."""
    node.log.append("interrupted", "job")
    started, finished, end = threading.Event(), threading.Event(), threading.Event()

    def handle(_: zmesh.Delivery) -> None:
        started.set()
        end.wait(20)
        finished.set()

    other = zmesh.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20)
    with pytest.raises(KeyboardInterrupt), other, other.log.worker("interrupted", "g", handle):
        assert started.wait(20)
        threading.Thread(target=other.drain, args=(60,)).start()
        wait_until(lambda: other.draining)
        raise KeyboardInterrupt
    assert not finished.is_set()
    end.set()


def test_dead_letters_that_do_not_fit_are_reported(node: zmesh.Node) -> None:
    node.log.create_group(
        "crowded", "g", zmesh.GroupOptions(tries_max=1, pending_max=1, member_pending_max=1)
    )
    node.log.append_batch("crowded", ["a", "b", "c"])
    with node.log.worker("crowded", "g", lambda job: job.bury()):
        wait_until(lambda: len(node.log.dead_letters("crowded", "g")) == 3)
    with pytest.raises(zmesh.Error, match="2 of 3 dead letters"):
        node.log.retry_dead_letters("crowded", "g", [0, 1, 2])


def test_handler_can_drain_its_own_worker(cluster: Cluster) -> None:
    async def scenario() -> list[str]:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            seen: list[str] = []

            async def handle(job: zmesh.aio.Delivery) -> None:
                seen.append(job.record.text)
                await worker.drain()

            await node.log.append_batch("last", ["one", "two"])
            worker = node.log.worker("last", "g", handle)
            async with worker:
                await worker.wait()
            return seen

    assert asyncio.run(asyncio.wait_for(scenario(), 25)) == ["one"]


def test_job_is_processed_once_with_its_keys_and_records(node: zmesh.Node) -> None:
    node.log.append("payments", "5")
    with node.log.join("payments", "g") as member, next(member) as job:
        steps = [txn.append("receipts", "paid", key="ada"), txn.add("paid", 5), txn.ack(job)]
        refused = node.kv.transact(steps, when=[txn.exists("paid")])
        assert not refused and not job.processed and node.outbox.offsets(refused) == {}
        first, second = node.kv.transact(steps), node.kv.transact(steps)
    assert (first.was_processed, first.results) == (False, [None, 5, None])
    assert (second.was_processed, second.results) == (True, [])
    assert node.outbox.offsets(first) == {"receipts": range(1)}
    assert node.kv.get("paid") == b"5"
    wait_until(lambda: node.outbox.backlogs() == [])
    assert [(record.key, record.text) for record in node.log.read("receipts")] == [("ada", "paid")]
    with node.log.join("payments", "g", timeout=0) as member:
        assert list(member) == []


def test_feed_waits_for_its_deleted_topic(node: zmesh.Node) -> None:
    node.kv.set("fed/a", "1")
    node.outbox.create_feed("fed", "fed/", "changes", current_keys=True)
    assert next(node.log.tail("changes")).headers["zmesh-change"] == "initial"
    wait_until(lambda: node.outbox.backlogs() == [])
    assert zmesh.Feed("fed", "fed/", "changes", copying=False) in node.outbox.feeds()
    node.log.delete("changes")
    revision = node.kv.set("fed/b", "2")
    wait_until(lambda: any(backlog.blocked for backlog in node.outbox.backlogs()))
    assert [(it.revision, it.key, it.value) for it in node.outbox.pending("changes")] == [
        (revision, "fed/b", b"2")
    ]
    assert node.outbox.discard("changes", revision) == 1
    assert node.outbox.delete_feed("fed")


def test_status_of_a_consumer_group_has_its_lag(node: zmesh.Node) -> None:
    node.log.append_batch(node.id, ["a", "b", "c", "d", "e"])
    with node.log.join(node.id, "g", prefetch=1) as consumer:
        next(consumer).ack()
        next(consumer).bury()
        next(consumer).nack(600)
        job = next(consumer)
        status = node.log.group_status(node.id, "g")
        assert status == zmesh.GroupStatus("g", consumer.options, 3, 1, 1, 1, 1)
        assert node.log.groups(node.id) == [status] and not job.lost


def test_job_of_a_consumer_is_lost_after_its_ack_timeout(node: zmesh.Node) -> None:
    node.log.append(node.id, "a")
    node.log.create_group(node.id, "g", zmesh.GroupOptions(ack_timeout=1))
    with node.log.join(node.id, "g") as consumer:
        job = next(consumer)
        assert job.wait_lost(30) and job.lost


def test_job_of_a_worker_is_lost_when_it_cannot_be_extended(node: zmesh.Node) -> None:
    seen: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def handle(job: zmesh.Delivery) -> None:
        seen.put(job.lost)
        seen.put(job.wait_lost(30))

    node.log.append(node.id, "a")
    node.log.create_group(node.id, "g", zmesh.GroupOptions(ack_timeout=6))
    with node.log.worker(node.id, "g", handle):
        assert seen.get(timeout=30) is False
        node.log.move_group(node.id, "g", "next")
        assert seen.get(timeout=60) is True


def test_many_jobs_are_enqueued_in_order_and_once(node: zmesh.Node) -> None:
    batch, order = node.queue("batch"), []

    @zmesh.handler("batch")
    def double(job: zmesh.Delivery, number: int) -> int:
        order.append(number)
        return 2 * number

    jobs = batch.enqueue_many(range(50), idempotency_key="first")
    assert [it.id for it in batch.enqueue_many(range(50), idempotency_key="first")] == [it.id for it in jobs]
    with pytest.raises(zmesh.Error, match="cannot be a payload"):
        batch.enqueue_many([50, object()])
    with pytest.raises(TypeError, match="list of payloads"):
        batch.enqueue_many("text")
    assert batch.enqueue_many([]) == []
    kept, cancelled = batch.enqueue_many([50, 51], after=3_600)
    assert (cancelled.cancel(), kept.status().state, kept.status().payload) == (True, "waiting", 50)
    with node.worker(double):
        assert [job.result(30) for job in jobs] == list(range(0, 100, 2))
    assert order == list(range(50))
