"""A write with an idempotency key is applied once, whichever node repeats it."""

from __future__ import annotations

import uuid
from typing import Any, Callable

import pytest
from conftest import Cluster

import zmesh
from zmesh import txn

WRITES: dict[str, Callable[..., object]] = {
    "add": lambda node, name, n, **once: node.kv.add(name, n, **once),
    "set": lambda node, name, n, **once: node.kv.set(name, str(n), **once),
    "set_many": lambda node, name, n, **once: node.kv.set_many({name: str(n)}, **once),
    "clear": lambda node, name, n, **once: node.kv.clear(f"{name}/{n}", **once),
    "clear_many": lambda node, name, n, **once: node.kv.clear_many([f"{name}/{n}"], **once),
    "expire": lambda node, name, n, **once: node.kv.expire(f"{name}/1", 1000 * n, **once),
    "persist": lambda node, name, n, **once: node.kv.persist(f"{name}/{n}", **once),
    "transact": lambda node, name, n, **once: node.kv.transact([txn.append(name, str(n))], **once).revision,
    "append": lambda node, name, n, **once: node.log.append(name, str(n), **once),
    "append_batch": lambda node, name, n, **once: node.log.append_batch(name, ["a", str(n)], **once),
    "schedule": lambda node, name, n, **once: node.log.schedule(name, str(n), after=600, **once),
}


@pytest.mark.parametrize("kind", WRITES)
def test_repetition_returns_the_first_result(cluster: Cluster, kind: str) -> None:
    write, once = WRITES[kind], {"idempotency_key": uuid.uuid4()}
    with cluster.node(timeout=30) as one, cluster.node(timeout=30) as other:
        one.kv.set(f"{one.id}/1", "there")
        first = write(one, one.id, 1, **once)
        one.kv.clear(f"{one.id}/1")
        assert first is not False and write(other, one.id, 1, **once) == first
        with pytest.raises(zmesh.Error, match="SERIAL_MISMATCH"):
            write(other, one.id, 2, **once)


def test_retry_may_hold_another_lock(node: zmesh.Node) -> None:
    revisions = set()
    for value in ("a", b"a"):
        with node.kv.lock(node.id, timeout=30) as lock:
            revisions.add(node.kv.set(node.id, value, lock=lock, idempotency_key=node.id))
    assert len(revisions) == 1


def test_each_topic_has_its_own_keys(node: zmesh.Node) -> None:
    topics = [f"{node.id}.{number}" for number in range(5)]
    assert [node.log.append(topic, topic, idempotency_key=7, timeout=30) for topic in topics] == [0] * 5


@pytest.mark.parametrize(("key", "error"), [("", ValueError), (1.5, TypeError)])
def test_unusable_key_is_refused(node: zmesh.Node, key: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        node.kv.add("unusable", idempotency_key=key)
