"""Keys move between Valkey and the port with DUMP, RESTORE, MIGRATE and examples/import_redis.py."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from nodes import Cluster
from redis import Redis, ResponseError

IMPORTER = Path(__file__).parents[3] / "examples" / "import_redis.py"
# Integers of every width, and strings at the lengths where an encoding changes.
ELEMENTS = [
    *(str(sign * 2**bits) for bits in (0, 7, 12, 15, 23, 31, 62) for sign in (1, -1)),
    *("x" * length for length in (0, 63, 64, 125, 126, 3_000)),
]
LONG = ["y" * length for length in (4_095, 4_096, 16_377, 16_378, 16_379, 70_000)]


@pytest.fixture
def source(valkey: Path) -> Iterator[Redis]:
    with Redis(unix_socket_path=str(valkey), protocol=3, socket_timeout=60) as client:
        client.flushall()
        yield client


def fill(client: Redis) -> None:
    """Writes every type, small and large enough for each of its encodings."""
    client.mset({"number": 70_000, "text": "abc" * 100, b"binary\n\xff": bytes(range(256))})
    for name, elements in {"few": ["a", "1"], "integers": ELEMENTS[:14], "many": ELEMENTS}.items():
        client.rpush(f"list:{name}", *elements)
        client.sadd(f"set:{name}", *elements)
        client.hset(f"hash:{name}", mapping={it: it for it in elements})
        client.zadd(f"zset:{name}", {it: at / 3 for at, it in enumerate(elements)} | {"top": "inf"})
    client.rpush("list:long", *LONG, *range(5_000))
    client.pfadd("sparse", *range(100))
    client.pfadd("dense", *range(20_000))
    client.xgroup_create("stream:empty", "group", mkstream=True)
    fill_stream(client, "stream", [*ELEMENTS, *LONG, *map(str, range(250))])
    for key in client.keys("*:few"):
        client.expire(key, 5_000)


def fill_stream(client: Redis, key: str, values: list[str]) -> None:
    pipeline = client.pipeline(transaction=False)
    for at, value in enumerate(values):
        pipeline.xadd(key, {f"field{at % 5 // 4}": value}, id=f"{at // 3 + 1}-{at % 3}")
    pipeline.xdel(key, "2-0").xgroup_create(key, "group", "0").xgroup_createconsumer(key, "group", "idle")
    pipeline.xreadgroup("group", "ada", {key: ">"}, 3).xreadgroup("group", "bob", {key: ">"}, 2)
    pipeline.xclaim(key, "group", "bob", 0, ["1-1"]).execute()


def content(client: Redis, key: bytes) -> Any:
    kind = client.type(key)
    if kind == b"stream":
        groups = [
            (it["name"], it["last-delivered-id"], it["consumers"], pending(client, key, it["name"]))
            for it in client.xinfo_groups(key)
        ]
        return client.xrange(key), client.xinfo_stream(key)["last-generated-id"], groups
    return {
        b"hash": lambda: client.hgetall(key),
        b"list": lambda: client.lrange(key, 0, -1),
        b"set": lambda: client.smembers(key),
        b"string": lambda: client.get(key),
        b"zset": lambda: client.zrange(key, 0, -1, withscores=True),
    }[kind]()


def pending(client: Redis, key: bytes, group: bytes) -> list[Any]:
    found = client.xpending_range(key, group, "-", "+", 99)
    return [(it["message_id"], it["consumer"], it["times_delivered"]) for it in found]


def assert_same(source: Redis, target: Redis) -> None:
    assert sorted(target.keys()) == sorted(source.keys())
    for key in source.keys():  # noqa: SIM118
        assert content(target, key) == content(source, key), key
        ttls = source.ttl(key), target.ttl(key)
        assert ttls == (-1, -1) or (min(ttls) > 0 and max(ttls) - min(ttls) < 60), key


def import_all(valkey: Path, cluster: Cluster) -> subprocess.CompletedProcess[str]:
    urls = [f"unix://{valkey}", f"redis://127.0.0.1:{cluster.ports['n2']}"]
    return subprocess.run([sys.executable, IMPORTER, *urls], capture_output=True, text=True, check=False)


def test_migrate_copies_every_type_with_its_ttl(source: Redis, one: Redis, cluster: Cluster) -> None:
    fill(source)
    source.migrate("127.0.0.1", cluster.ports["n3"], source.keys(), 0, 60_000, copy=True)
    assert_same(source, one)
    for client in (source, one):
        client.pfadd("sparse", *range(50, 150))
    assert [one.pfcount(it) for it in ("sparse", "dense")] == [
        source.pfcount(it) for it in ("sparse", "dense")
    ]


def test_valkey_restores_what_the_port_dumps(source: Redis, one: Redis) -> None:
    fill(one)
    for key in one.keys():  # noqa: SIM118
        source.restore(key, max(one.pttl(key), 0), one.dump(key))
    assert_same(one, source)
    assert source.xrevrange("stream") == one.xrevrange("stream")
    assert source.pfcount("sparse", "dense") == one.pfcount("sparse", "dense")


def test_a_refused_restore_changes_nothing(source: Redis, one: Redis) -> None:
    source.rpush("large", *range(200_000))
    source.hset("expiring", "field", 1)
    source.execute_command("hexpire", "expiring", 5_000, "fields", 1, "field")
    one.set("key", "old")
    for key, error in {"large": "too much work", "expiring": "fields cannot expire"}.items():
        with pytest.raises(ResponseError, match=error):
            one.restore("key", 0, source.dump(key), replace=True)
    assert (one.keys(), one.get("key")) == ([b"key"], b"old")


def test_the_importer_copies_all_databases_and_large_collections(
    source: Redis, one: Redis, valkey: Path, cluster: Cluster
) -> None:
    fill(source)
    # Random values do not compress, so each of these payloads exceeds 8 MiB.
    large = [random.Random(seed).randbytes(3_000) for seed in range(3_000)]
    source.rpush("large:list", *large)
    source.sadd("large:set", *large)
    source.hset("large:hash", mapping=dict(enumerate(large)))
    source.zadd("large:zset", {str(it): it for it in range(60_000)})
    fill_stream(source, "large:stream", [it.hex() for it in large])
    source.expire("large:zset", 5_000)
    with Redis(unix_socket_path=str(valkey), db=3) as third:
        third.set("third", 3)
    ran = import_all(valkey, cluster)
    assert (ran.returncode, ran.stderr) == (0, "")
    # A reply has at most 8 MiB too.
    assert [it for at in (0, 1_500) for it in one.lrange("large:list", at, at + 1_499)] == large
    assert set(one.sscan_iter("large:set")) == set(large)
    assert dict(one.hscan_iter("large:hash")) == source.hgetall("large:hash")
    assert one.xlen("large:stream") == source.xlen("large:stream")
    for client in (source, one):
        client.delete("large:list", "large:set", "large:hash")
        client.xtrim("large:stream", 1_000, approximate=False)
    assert_same(source, one)
    with Redis("127.0.0.1", cluster.ports["n1"], db=3, socket_timeout=60) as third:
        assert third.keys() == [b"third"]


def test_the_importer_reports_what_does_not_fit_and_leaves_no_part_of_it(
    source: Redis, one: Redis, valkey: Path, cluster: Cluster
) -> None:
    source.sadd("set", *(random.Random(seed).randbytes(3_000) for seed in range(3_000)), "x" * 5_000)
    source.set("small", 1)
    ran = import_all(valkey, cluster)
    assert (ran.returncode, ran.stdout) == (1, "1 keys copied, 1 failed\n")
    assert "b'set' was not copied" in ran.stderr and "at most 4000" in ran.stderr
    assert one.keys() == [b"small"]
