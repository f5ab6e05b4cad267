"""The key-value store with its conditions, watches, leases and locks."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import subprocess
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from conftest import BINARY, Cluster, wait_until

import zmesh
import zmesh.aio
from zmesh import txn


def test_values_are_bytes_and_keys_are_text(node: zmesh.Node) -> None:
    """Keys that are not valid UTF-8 work too."""
    store = node.kv
    first = store.set("a/grün", "Wert")
    assert store.get("a/grün") == b"Wert"
    assert store.set(b"a/\xff", b"\x00") > first
    assert [entry.key for entry in store.list("a/")] == ["a/grün", "a/\udcff"]
    assert store.get("a/\udcff") == b"\x00"
    assert store.get("a/none") is None and store.entry("a/none") is None
    assert store.clear("a/grün") and not store.clear("a/grün")
    with pytest.raises(zmesh.Error, match="4096 bytes") as caught:
        store.set("", "x")
    assert caught.value.effect == "none"


def test_conditional_writes_are_refused_on_conflict(node: zmesh.Node) -> None:
    """Nothing is written on a conflict; revision 0 means a missing key."""
    store = node.kv
    revision = store.set("cas", "1", if_revision=0)
    assert store.entry("cas", revision=revision) == store.entry("cas")
    with pytest.raises(zmesh.Conflict):
        store.set("cas", "2", if_revision=0)
    with pytest.raises(zmesh.Conflict):
        store.clear("cas", if_revision=revision - 1)
    assert store.set("cas", "2", if_revision=revision) > revision
    entry = store.entry("cas")
    assert entry and (entry.text, entry.version, entry.created) == ("2", 2, revision)


def test_transaction_does_all_or_nothing(node: zmesh.Node) -> None:
    """It returns one result per operation."""
    store = node.kv
    store.set("t/a", "1")
    operations = [
        txn.add("t/a", 4),
        txn.set("t/b", "x"),
        txn.get("t/b"),
        txn.clear("t/c"),
        txn.clear_all("t/"),
    ]
    outcome = store.transact(operations, when=[txn.compare("t/a", "value", "==", "1"), txn.absent("t/b")])
    assert outcome.ok
    added, before, got, cleared, count = outcome.results
    assert (added, before, got.value, cleared, count) == (5, None, b"x", False, 2)
    refused = store.transact([txn.set("t/a", "2")], when=[txn.exists("t/a")], otherwise=[txn.get("t/a")])
    assert not refused and refused.failed == 0 and refused.results == [None]
    with pytest.raises(zmesh.Error) as caught:
        store.transact([txn.set("t/a", "word"), txn.add("t/a")])
    assert caught.value.code == "NOT_A_NUMBER" and store.get("t/a") is None


def test_long_lists_are_read_at_one_revision(node: zmesh.Node) -> None:
    """This holds across pages and in both directions, while keys change concurrently."""
    keys = [f"l/{number:04}" for number in range(2_200)]
    for start in range(0, len(keys), 100):
        node.kv.transact([txn.set(key, "x") for key in keys[start : start + 100]])
    entries = node.kv.list("l/")
    seen = [next(entries).key]
    cleared = node.kv.transact([txn.clear_all("l/")]).revision
    assert seen + [entry.key for entry in entries] == keys
    assert node.kv.count("l/") == 0
    node.kv.set("l/1", "x")
    backwards = node.kv.list("l/", reverse=True, revision=cleared - 1, limit=1_500, keys_only=True)
    assert [entry.key for entry in backwards] == keys[::-1][:1_500]


def test_watch_starts_at_the_requested_revision(node: zmesh.Node) -> None:
    """It starts now or after a revision; a compacted revision is an error."""
    store = node.kv
    with store.watch("w/", previous=True, timeout=0.2) as changes:
        first = store.set("w/1", "a")
        store.set("other", "x")
        store.clear("w/1")
        seen = list(changes)
    assert [(change.key, change.value) for change in seen] == [("w/1", b"a"), ("w/1", None)]
    assert seen[1].previous and seen[1].previous.value == b"a"
    assert len(list(store.watch("w/", after=first - 1, timeout=0))) == 2, (
        "returns past changes without waiting"
    )
    again = list(store.watch(key="w/1", after=first - 1, timeout=0.2))
    assert [change.revision for change in again] == [change.revision for change in seen]
    elsewhere = zmesh.Revision(first, "00000000-0000-0000-0000-000000000000")
    with pytest.raises(zmesh.Gone) as caught:
        next(store.watch("w/", after=elsewhere))
    assert caught.value.code == "OTHER_CLUSTER"


def test_revision_is_stored_with_its_cluster(node: zmesh.Node) -> None:
    """Another cluster then cannot mistake it for one of its own revisions."""
    revision = node.kv.set("r", "1")
    restored = zmesh.Revision.parse(revision.text)
    assert restored == revision and restored.cluster == revision.cluster
    with pytest.raises(zmesh.Gone):
        node.kv.set("r", "2", if_revision=zmesh.Revision(int(revision), "other"))


def test_keys_of_a_lease_live_as_long_as_its_holder(cluster: Cluster, node: zmesh.Node) -> None:
    """The lease is renewed beyond its TTL, and ends with the block."""
    with node.kv.lease(ttl=2) as lease:
        node.kv.set("alive", "yes", lease=lease)
        time.sleep(3)
        assert node.kv.get("alive") == b"yes" and lease.alive
    assert node.kv.get("alive") is None
    with pytest.raises(zmesh.LockLost):
        node.kv.set("alive", "yes", lease=lease)

    with cluster.node() as dying:
        dying.kv.set("orphan", "x", lease=dying.kv.lease(ttl=0.5).__enter__())
    wait_until(lambda: node.kv.get("orphan") is None)


def test_lock_has_one_holder_and_later_ones_have_higher_tokens(cluster: Cluster) -> None:
    """Several clients acquire the lock in arrival order."""
    inside, tokens, failures = [0], [], []

    def work() -> None:
        with cluster.node() as own:
            for _ in range(3):
                with own.kv.lock("one", timeout=30) as lock:
                    inside[0] += 1
                    if inside[0] != 1 or not lock.held:
                        failures.append(lock.token)
                    own.kv.set("protected", "x", lock=lock)
                    tokens.append(lock.token)
                    inside[0] -= 1

    workers = [threading.Thread(target=work) for _ in range(4)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert not failures and len(tokens) == 12 and tokens == sorted(tokens)


def test_lost_lock_writes_nothing_and_is_reported(node: zmesh.Node) -> None:
    """Another client breaks the lock."""
    lock = node.kv.lock("taken")
    with pytest.raises(zmesh.LockLost, match="lost before it was released"), lock:
        node.kv.clear(lock.key)
        assert lock.wait_lost(20) and not lock.held
        with pytest.raises(zmesh.LockLost):
            node.kv.set("protected", "late", lock=lock)


def test_lock_is_compatible_with_the_binary(cluster: Cluster, node: zmesh.Node) -> None:
    """`zmesh lock` and the Python client wait for each other."""
    words = [BINARY, "lock", "shared", "--cluster", cluster.name, "--connect", cluster.addresses[0]]
    with node.kv.lock("shared"):
        waiting = subprocess.Popen([*words, "--", "sleep", "1"])
        wait_until(lambda: node.kv.count("_lock/shared/") == 2)
    wait_until(lambda: node.kv.count("_lock/shared/") == 1)
    with pytest.raises(zmesh.DeadlineExceeded, match="another client"):
        node.kv.lock("shared", timeout=0.2).acquire()
    with node.kv.lock("shared", timeout=20):
        assert waiting.wait(10) == 0


def test_writes_wait_for_as_many_copies_as_asked_for(cluster: Cluster) -> None:
    """With too few members in sync, nothing is written."""
    with cluster.node(copies=3, timeout=20) as node:
        revision = node.kv.set("copies", "3")
        node.log.create("copies", zmesh.TopicOptions())  # A new cluster may still be electing its leader.
    with cluster.node(copies=4, timeout=1) as node:
        with pytest.raises(zmesh.Error) as caught:
            node.kv.set("copies", "4")
        assert (caught.value.code, caught.value.effect) == ("INSUFFICIENT_ISR", "none")
        with pytest.raises(zmesh.Error, match="INSUFFICIENT_ISR"):
            node.log.append("copies", "4", expect=0)
        entry = node.kv.entry("copies")
        assert entry and entry.revision == revision


def test_cancelled_task_harms_no_other(cluster: Cluster) -> None:
    """This holds even for the task that opened the shared session, and nothing is logged."""
    complaints = []

    async def scenario() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: complaints.append(context))
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            tasks = [asyncio.create_task(node.kv.add("tasks")) for _ in range(50)]
            await asyncio.sleep(0.001)
            for task in tasks[::2]:
                task.cancel()
            done = await asyncio.gather(*tasks, return_exceptions=True)
            assert all(isinstance(result, int) for result in done[1::2]), done
            async with node.kv.lock("tasks") as lock, node.kv.lease() as lease:
                await node.kv.set("t", "x", lock=lock, lease=lease)
            gc.collect()

    asyncio.run(scenario())
    assert not complaints


@pytest.mark.parametrize("wrong", [5, 0, True, 1.5, None, {}, [1, 2]])
def test_value_of_another_type_is_refused(node: zmesh.Node, wrong: Any) -> None:
    """`bytes` would turn most of these into something that nobody meant."""
    store, log = node.kv, node.log
    for call in (
        lambda: store.set("typed", wrong),
        lambda: store.set("typed", wrong, ttl=60),
        lambda: store.set(wrong, "x"),
        lambda: store.get(wrong),
        lambda: store.list(wrong),
        lambda: store.watch(wrong),
        lambda: store.elect("typed", wrong),
        lambda: txn.set("typed", wrong),
        lambda: txn.compare("typed", "value", "==", wrong),
        lambda: log.append("untyped", wrong),
        lambda: log.append_batch("untyped", [wrong]),
        lambda: log.append_batch("untyped", "text"),
    ):
        with pytest.raises(TypeError):
            call()
    assert store.get("typed") is None and log.topic("untyped") is None


def test_buffers_are_bytes_and_numbers_have_a_range(node: zmesh.Node) -> None:
    """A number out of range is refused before anything is sent."""
    node.kv.set(bytearray(b"buffer"), memoryview(b"value"))
    assert node.kv.get("buffer") == b"value"
    with pytest.raises(zmesh.Error, match="-1 is out of range"):
        node.kv.set("buffer", "x", if_revision=-1)


def test_cancelled_steps_lose_no_item(cluster: Cluster) -> None:
    """This holds for a listing, a watch, a tail and the changes of a document."""

    async def with_timeouts(items: AsyncIterator[Any]) -> list[Any]:
        got: list[Any] = []
        for timeout in itertools.cycle([0, 0.0002, 0.001, 0.003, 1]):
            with contextlib.suppress(asyncio.TimeoutError):
                got.append(await asyncio.wait_for(items.__anext__(), timeout))
            if len(got) == 30:
                break
        return got

    async def scenario() -> None:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            document = await node.documents.open("timeouts")
            async with node.kv.watch("timeouts/") as watch:
                streams: list[Any] = [watch, node.log.tail("timeouts"), document.changes(own=True)]
                readers = asyncio.gather(*map(with_timeouts, streams))
                for number in range(30):
                    await node.kv.set(f"timeouts/{number:02}", str(number))
                    await node.log.append("timeouts", str(number))
                    await document.set(number)
                changes, records, edits = await asyncio.wait_for(readers, 30)
            for items in changes, records, await with_timeouts(node.kv.list("timeouts/")):
                assert [int(item.value) for item in items] == list(range(30))
            assert [edit.patch[0]["value"] for edit in edits] == list(range(30))

    asyncio.run(scenario())


def test_readers_end_with_their_node(cluster: Cluster) -> None:
    """They raise an error, because ending the iteration would mean that nothing is pending."""
    with ThreadPoolExecutor() as pool:
        with cluster.node() as node:
            readers: list[Iterator[Any]] = [node.kv.watch("closed/"), node.log.tail("closed")]
            waits = [pool.submit(next, it) for it in [*readers, node.documents.open("closed").changes()]]
        for wait in waits:
            error = wait.exception(20)
            assert isinstance(error, zmesh.Error) and (error.code, error.retry) == ("SHUTTING_DOWN", False)


def test_missing_cluster_is_unreachable(tmp_path: Path) -> None:
    """Every part reports it as a `ConnectionError` without effect."""
    with zmesh.Node(connect=f"ipc://{tmp_path}/nobody", timeout=0.2) as node:
        for call in (
            lambda: node.kv.set("k", "v"),
            lambda: node.kv.lock("k").acquire(),
            lambda: node.log.append("t", "v"),
            lambda: node.documents.open("d"),
        ):
            with pytest.raises(zmesh.Unreachable) as caught:
                call()
            assert caught.value.effect == "none" and caught.value.retry
