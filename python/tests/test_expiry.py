"""Keys with a TTL, and collections."""

from __future__ import annotations

import asyncio
import math
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import BINARY, Cluster

import zmesh
import zmesh.aio
from zmesh import txn


def test_ttl_is_set_read_and_removed(node: zmesh.Node) -> None:
    """It needs no lease, and its end is one event."""
    store = node.kv
    store.set("ttl/k", "v", ttl=3600)
    for entry in store.entry("ttl/k"), store.describe("ttl/k"), next(store.list("ttl/")):
        assert entry and entry.ttl and entry.expires_at
        assert (entry.kind, entry.lease) == ("string", 0) and 3000 < entry.ttl <= 3601
        assert abs(entry.expires_at - entry.ttl - time.time()) < 600
    assert store.persist("ttl/k") and not store.persist("ttl/none") and not store.expire("ttl/none", 1)
    with pytest.raises(zmesh.Conflict):
        store.expire("ttl/k", 0.001, if_revision=1)
    assert next(store.list("ttl/")).ttl is None
    with store.watch("ttl/", timeout=20) as changes:
        assert store.expire("ttl/k", 0.05)
        assert any(change.value is None for change in changes)
    assert store.get("ttl/k") is None and store.count("ttl/") == 0


def test_transaction_with_ttls_has_one_result_per_operation(cluster: Cluster) -> None:
    """It is the first call of its node, which does not know the feature level yet."""

    async def scenario() -> list[Any]:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            operations = [txn.set("ttls/a", "1", ttl=60), txn.add("ttls/a"), txn.persist("ttls/none")]
            otherwise = [*operations, txn.expire("ttls/a", 30)]
            return (await node.kv.transact([], when=[txn.exists("ttls/a")], otherwise=otherwise)).results

    assert asyncio.run(scenario()) == [None, 2, False, True]


def test_write_that_cannot_expire_writes_nothing(node: zmesh.Node) -> None:
    """The TTL is invalid."""
    for ttl in 0, -1, math.inf, math.nan:
        with pytest.raises(ValueError, match="TTL"):
            node.kv.set("never", "v", ttl=ttl)
    assert node.kv.get("never") is None


@pytest.fixture
def served(tmp_path: Path) -> Iterator[dict[str, str]]:
    """A single member with a Redis port. Yields the fields of its ready line."""
    words = [BINARY, "serve", "--id", "a", "--data-dir", str(tmp_path / "data"), "--exit-with-parent"]
    words += ["--bind", "tcp://127.0.0.1:0", "--redis", "127.0.0.1:0"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield dict(word.split("=", 1) for word in process.stdout.readline().split()[1:])
        finally:
            process.terminate()


def test_collection_is_one_key_and_never_mistaken_for_a_string(served: dict[str, str]) -> None:
    """The string has the same text as the description of the hash."""
    with zmesh.Node(connect=served["address"], timeout=20) as node:
        store = node.kv
        first = store.set("s", "(hash of length 2)", ttl=3600)
        host, _, port = served["redis"].rpartition(":")
        with socket.create_connection((host, int(port)), 20) as redis:
            redis.sendall(b"HSET h a 1 b 2\r\n")
            assert redis.makefile("rb").readline() == b":2\r\n"

        for read in store.get, store.entry:
            with pytest.raises(zmesh.Error, match="holds a hash") as caught:
                read("h")
            assert caught.value.code == "WRONG_TYPE"
        with pytest.raises(zmesh.Error, match="key h holds a hash") as caught:
            store.get_many(["s", "h"])
        assert caught.value.code == "WRONG_TYPE"
        changes = store.watch(after=first - 1, timeout=20)
        for entries in (
            [store.describe("h"), store.describe("s")],
            store.describe_many(["h", "s"]),
            list(store.list()),
            store.transact([txn.get("h"), txn.get("s")]).results,
            [next(changes).entry, next(changes).entry][::-1],
        ):
            assert [entry and (entry.kind, entry.length) for entry in entries] == [("hash", 2), ("string", 0)]
        assert store.count() == 2 and store.expire("h", 3600) and store.clear("h") and store.count() == 1
        with pytest.raises(zmesh.Error, match="reserved"):
            store.set(b"\xffredis/hx", "")
