"""Several keys in one request."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from conftest import Cluster

import zmesh
import zmesh.aio


def test_results_follow_the_keys(node: zmesh.Node) -> None:
    """Keys may be missing or repeated, and may come from any iterable."""
    store = node.kv
    revision = store.set_many([("many/b", "0"), (b"many/a", b""), ("many/b", "2")])
    assert store.get_many(["many/b", "many/none", b"many/a", "many/b"]) == [b"2", None, b"", b"2"]
    assert store.describe_many(iter(["many/none", "many/b"])) == [None, store.entry("many/b")]
    assert store.set_many({"many/a": "3"}) > revision and revision.cluster
    assert store.clear_many(f"many/{name}" for name in "abbc") == 2
    assert store.get_many({"many/a"}) == [None]
    assert store.get_many(("many/a", "many/b"), revision=revision) == [b"", b"2"]
    assert store.get_many([]) == [] and store.clear_many([]) == 0 and store.set_many({}) > revision


def test_batches_work_with_asyncio(cluster: Cluster) -> None:
    """The results take several pages."""

    async def scenario() -> None:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            items = {f"pages/{number}": bytes([number]) * 400_000 for number in range(5)}
            await node.kv.set_many(items)
            assert await node.kv.get_many(items) == list(items.values())
            assert await node.kv.clear_many(items) == 5

    asyncio.run(scenario())


def test_invalid_batch_changes_nothing(node: zmesh.Node) -> None:
    """A single key is not mistaken for a sequence of characters."""
    store = node.kv
    for method in store.get_many, store.describe_many, store.clear_many:
        with pytest.raises(TypeError, match="single key"):
            method("invalid/0")
    wrong: list[Any] = [{"invalid/0": "v", "invalid/1": 1}, ["kv"]]
    for items in wrong:
        with pytest.raises(TypeError):
            store.set_many(items)
    with pytest.raises(ValueError, match="TTL"):
        store.set_many({"invalid/0": "v"}, ttl=0)
    with pytest.raises(zmesh.Error, match="limited to 128 keys, but has 129") as caught:
        store.set_many({f"invalid/{number}": "v" for number in range(129)})
    assert (caught.value.code, caught.value.effect) == ("INVALID_PAYLOAD", "none")
    with pytest.raises(zmesh.Error) as caught:
        store.set_many({f"invalid/{number}": bytes(5_000_000) for number in range(2)})
    assert (caught.value.code, caught.value.effect) == ("PAYLOAD_TOO_LARGE", "none")
    assert store.count("invalid/") == 0


def test_ttl_lease_and_lock_apply_to_every_key(node: zmesh.Node) -> None:
    store, items = node.kv, {"options/a": "1", "options/b": "2"}
    store.set_many(items, ttl=3600)
    assert all(entry and entry.ttl and entry.ttl > 3000 for entry in store.describe_many(items))
    with store.lease() as lease:
        store.set_many(items, lease=lease)
    assert store.get_many(items) == [None, None]

    with store.lock("options") as lock:
        store.set_many(items, lock=lock)
    with pytest.raises(zmesh.LockLost):
        store.set_many(dict.fromkeys(items, "late"), lock=lock)
    with pytest.raises(zmesh.LockLost):
        store.clear_many(items, lock=lock)
    assert store.get_many(items) == [b"1", b"2"]
