"""The log: topics, cursors, tails and consumer groups."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest
from conftest import Cluster

import zmesh


def test_records_keep_their_offsets(node: zmesh.Node) -> None:
    """A batch is appended atomically, and an expected offset makes the append conditional."""
    log = node.log
    assert log.append("r", "one") == 0
    assert log.append_batch("r", ["two", ("key", b"\xff")]) == range(1, 3)
    records = log.read("r")
    assert [(record.offset, record.key, record.value) for record in records] == [
        (0, None, b"one"),
        (1, None, b"two"),
        (2, "key", b"\xff"),
    ]
    assert abs(records[0].timestamp - time.time()) < 60
    assert [record.offset for record in log.read("r", 2)] == [2] and log.read("r", 9) == []
    assert log.read("r", limit=0) == []
    with pytest.raises(zmesh.Conflict) as caught:
        log.append("r", "late", expect=1)
    assert caught.value.detail == 3 and log.append("r", "three", expect=3) == 3
    with pytest.raises(zmesh.Error, match="1 to 65536 records"):
        log.append_batch("r", [])


def test_iteration_over_ready_records_lets_other_tasks_run(cluster: Cluster) -> None:
    """Otherwise, no timeout would fire while a source stays ahead of its reader."""

    async def main() -> None:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name) as node:
            await node.log.append_batch("ready", ["a"] * 100)
            turns = asyncio.Event()
            async for record in node.log.tail("ready"):
                if turns.is_set() or record.offset == 99:
                    break
                asyncio.get_running_loop().call_soon(turns.set)
                time.sleep(0.001)
            assert turns.is_set()

    asyncio.run(main())


def test_topics_follow_their_retention_options(node: zmesh.Node) -> None:
    """Topics are also listed across all Raft groups of the log."""
    log, options = node.log, zmesh.TopicOptions(max_records=2, max_age=86_400)
    for number in range(6):
        log.create(f"retained{number}", options)
    log.create("retained0", options)
    with pytest.raises(zmesh.Conflict):
        log.create("retained0", zmesh.TopicOptions())
    assert [topic.name for topic in log.topics("retained")] == [f"retained{number}" for number in range(6)]
    log.append_batch("retained0", ["a", "b", "c"])
    topic = log.topic("retained0")
    assert topic and topic.options == options and (topic.first, topic.next) == (1, 3)
    assert [record.text for record in log.read("retained0")] == ["b", "c"], "reads from the oldest record"
    with pytest.raises(zmesh.Gone) as caught:
        log.read("retained0", 0)
    assert caught.value.detail == 1
    log.configure("retained0", zmesh.TopicOptions(compact=50))
    with pytest.raises(zmesh.Error, match="must have a key"):
        log.append("retained0", "without")
    log.delete("retained0")
    assert log.topic("retained0") is None
    with pytest.raises(zmesh.Error) as gone:
        log.trim("retained0", 1)
    assert gone.value.code == "TOPIC_UNKNOWN"


def test_cursor_stores_the_position_of_a_reader(node: zmesh.Node) -> None:
    """Conditional updates let two readers detect each other."""
    log = node.log
    log.append_batch("c", ["a", "b", "c"])
    assert log.cursor("c", "reader") is None
    log.set_cursor("c", "reader", 1, expect=None)
    log.set_cursor("c", "reader", 2, expect=1)
    with pytest.raises(zmesh.Conflict):
        log.set_cursor("c", "reader", 3, expect=1)
    assert log.cursor("c", "reader") == 2
    log.clear_cursor("c", "reader")
    assert log.cursor("c", "reader") is None
    assert log.offset_at("c", time.time() - 3600) == 0


def test_tail_follows_and_detects_a_recreated_topic(node: zmesh.Node) -> None:
    """The tail fails instead of skipping the first records of the new topic."""
    log = node.log
    log.append_batch("f", ["a", "b"])
    tail = log.tail("f", timeout=5)
    assert [next(tail).text, next(tail).text] == ["a", "b"]
    threading.Timer(0.2, log.append, ("f", "c")).start()
    assert next(tail).text == "c"
    assert list(log.tail("f", only_new=True, timeout=0.2)) == []
    log.delete("f")
    log.append_batch("f", ["x"] * 9)
    with pytest.raises(zmesh.Gone):
        next(tail)


def test_each_record_goes_to_one_consumer(cluster: Cluster, node: zmesh.Node) -> None:
    """A failed record is retried, and becomes a dead letter after its last attempt."""
    node.log.append_batch("work", [str(number) for number in range(40)])
    node.log.create_group("work", "g", zmesh.GroupOptions(tries_max=2, ack_timeout=1))
    done, tries = list[str](), list[int]()

    def work() -> None:
        with cluster.node() as own, own.log.join("work", "g", prefetch=4, timeout=2) as member:
            for job in member:
                try:
                    with job:
                        if job.record.text == "7":
                            tries.append(job.tries)
                            raise ValueError("this one fails")
                        done.append(job.record.text)
                except ValueError:
                    pass

    workers = [threading.Thread(target=work) for _ in range(3)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert sorted(done, key=int) == [str(number) for number in range(40) if number != 7]
    assert tries == [1, 2] and node.log.dead_letters("work", "g") == [7]
    node.log.retry_dead_letters("work", "g", [7])
    with node.log.join("work", "g", timeout=1) as member:
        job = next(member)
        job.extend()
        job.ack()
        with pytest.raises(zmesh.LockLost):
            job.ack()
    node.log.delete_group("work", "g")


def test_records_of_a_dead_consumer_go_to_another(cluster: Cluster, node: zmesh.Node) -> None:
    """This includes the records that it had prefetched."""
    node.log.append_batch("orphans", ["a", "b", "c"])
    node.log.create_group("orphans", "g", zmesh.GroupOptions(session_timeout=1))
    dying = cluster.node()
    assert next(dying.log.join("orphans", "g").__enter__()).record.text == "a"
    dying.close()
    with node.log.join("orphans", "g", timeout=5) as member:
        got = []
        for job in member:
            with job:
                got.append(job.record.text)
            if len(got) == 3:
                break
    assert sorted(got) == ["a", "b", "c"]


def test_consumer_group_is_changed_in_place(node: zmesh.Node) -> None:
    log = node.log
    log.append_batch("changed", ["a", "b"])
    log.create_group("changed", "g")
    log.create_group("changed", "g", zmesh.GroupOptions(tries_max=9), update=True)
    log.pause_group("changed", "g")
    log.move_group("changed", "g", 1)
    with log.join("changed", "g", timeout=0.3) as member:
        assert (member.options.tries_max, list(member)) == (9, [])
    log.resume_group("changed", "g")
    with log.join("changed", "g", timeout=30) as member, next(member) as job:
        assert job.record.text == "b"


def test_queue_keeps_a_job_until_its_transaction_schedules_the_next(node: zmesh.Node) -> None:
    log = node.log
    log.create("queue", zmesh.TopicOptions(max_records=1))
    log.configure_queue("queue")
    log.create_group("queue", "g")
    log.append("queue", "first")
    with pytest.raises(zmesh.Error) as refused:
        log.append("queue", "refused")
    assert refused.value.code == "LOG_LIMIT"
    assert log.queue_status("queue") == zmesh.QueueStatus(
        True, True, True, zmesh.QueueHolder("group", "g", 0)
    )
    with log.join("queue", "g", timeout=30) as member:
        follow_ups = [
            zmesh.txn.schedule("queue", "second", after=0.1),
            zmesh.txn.schedule("never", "x", after=1e6),
        ]
        node.kv.transact([*follow_ups, zmesh.txn.ack(next(member))])
        with next(member) as job:
            assert job.record.text == "second"
    assert node.outbox.scheduled() == {"never": 1}
    assert node.outbox.discard_scheduled("never") == 1


def test_headers_reach_every_kind_of_reader(node: zmesh.Node) -> None:
    """A record without headers has an empty mapping."""
    log = node.log
    log.append("headed", "a", headers={"tenant": "x"})
    log.append_batch("headed", [(None, "b", {"tenant": "y"}), ("key", "c")])
    expected = [(None, {"tenant": "x"}), (None, {"tenant": "y"}), ("key", {})]
    with log.join("headed", "g", timeout=0) as member:
        delivered = [job.record for job in member]
    for records in log.read("headed"), list(log.tail("headed", timeout=0)), delivered:
        assert [(record.key, record.headers) for record in records] == expected
    with pytest.raises(zmesh.Error) as caught:
        log.append("headed", "d", headers={"no spaces": "x"})
    assert caught.value.effect == "none"


def test_tail_waits_for_its_topic_and_reports_its_deletion(node: zmesh.Node) -> None:
    """An iteration that has timed out can be resumed."""
    tail = node.log.tail("later", timeout=0)
    assert list(tail) == []
    node.log.append("later", "a")
    assert [record.text for record in tail] == ["a"]
    node.log.delete("later")
    with pytest.raises(zmesh.Gone, match="deleted"):
        next(tail)
