"""Redis types and streams, a document, record headers, mirrors, a lock and an idempotency key."""

import socket
from functools import partial
from typing import Any

from cluster import Cluster, Redis
from content import Listing, each, only, pairs
from sandbox import DEADLINE, eventually_equal

SOURCE = "tcp://127.0.0.1:7710"
# What the plain TCP ports of member 3 are asked: the key `r:plain`, and the first record of their topic.
PLAIN_REQUESTS = {6553: bytes(8) + b"\x07r:plain", 9003: b"\x09\0\0\0\x03" + bytes(8)}


def redis_value(redis: Redis, kind: str, key: str) -> Any:
    match kind:
        case "string":
            return redis("GET", key)
        case "hash":
            return sorted(pairs(redis("HGETALL", key)))
        case "set":
            return sorted(redis("SMEMBERS", key))
        case "zset":
            return redis("ZRANGE", key, 0, -1, "WITHSCORES")
        case "list":
            return redis("LRANGE", key, 0, -1)
        case _:
            return redis("XRANGE", key, "-", "+")


def stream_state(redis: Redis, key: str) -> Listing:
    info = dict(pairs(redis("XINFO STREAM", key)))
    yield f"stream {key}", only(info, "last-generated-id max-deleted-entry-id entries-added")
    for flat in redis("XINFO GROUPS", key):
        group = only(dict(pairs(flat)), "name consumers last-delivered-id")
        pending = redis("XPENDING", key, group["name"], "-", "+", 99)
        group["pending"] = [[entry, owner, tries] for entry, owner, _, tries in pending]
        yield f"group {group['name']} of {key}", group


def portable(cluster: Cluster) -> Listing:
    redis = cluster.redis
    for key in sorted(redis("KEYS r:*")):
        kind = redis("TYPE", key)
        yield key, {"type": kind, "value": redis_value(redis, kind, key), "expiry": redis("PEXPIRETIME", key)}
        if kind == "stream":
            yield from stream_state(redis, key)
    for listed in cluster.rows("doc list"):
        yield f"document {listed['document']}", [listed, *cluster.rows(f"doc get {listed['document']}")]
    yield "mirrored keys", each(cluster.rows("kv list users/"), "key value")
    for topic in "returns", "far", "plain":
        yield f"records of {topic}", each(cluster.rows(f"log read {topic}"), "key value encoding headers")
    yield "a topic as a Redis stream", redis("XRANGE zmesh:returns - +")[0]
    for port, request in PLAIN_REQUESTS.items():
        with socket.create_connection(cluster.sandbox.address(port), DEADLINE) as plain:
            plain.sendall(request)
            yield f"port {port}", plain.recv(99).hex()
    kept = cluster.rows("subscribe prices.* --topic prices --from first --count 2")
    yield "kept publications", each(kept, "subject value headers")


def local(cluster: Cluster) -> Listing:
    for topic in "returns", "far":
        yield f"offsets of {topic}", each(cluster.rows(f"log read {topic}"), "offset timestamp")
    yield "mirrors", each(cluster.rows("mirror status"), "kind name")
    yield "lock", cluster.http("/v1/locks/nightly")
    yield "consumer group", only(cluster.http("/v1/topics/returns/groups/clerks"), "name lag options")
    yield "repeated transaction", cluster.transact({"add": "paid", "by": 10}, idempotency_key="payment-7")
    yield "paid", cluster.redis("GET paid")


def use_portable(cluster: Cluster) -> None:
    redis = cluster.redis
    assert redis("HINCRBY r:hash year 1") == 1817
    assert redis("LPOP r:list") == "a"
    assert redis("XREADGROUP GROUP workers ada STREAMS r:stream >") == [["r:stream", [["4-1", ["n", "4"]]]]]


def use_local(cluster: Cluster) -> None:
    """Both mirrors resume from their source, whose directory the release has stored too."""

    def start(line: str) -> None:
        cluster.sandbox.start(cluster.command(line), cluster.folder)

    start(f"serve --id s1 --members s1 --bind {SOURCE} --data-dir source --log-groups 1")
    cluster.run(f"kv set users/carol carol --connect {SOURCE}")
    cluster.run(f"log append far carol --connect {SOURCE}")
    start(f"mirror --from {SOURCE} --prefix users/")
    start(f"mirror --from {SOURCE} --topic far")
    for line in "kv list users/", "log read far":
        eventually_equal(partial(cluster.values, line), ["ada", "bob", "carol"], "a mirror does not resume")


def assert_acknowledged(cluster: Cluster, receipts: list[str]) -> None:
    assert cluster.redis("LLEN noise") >= int(receipts[-1])
