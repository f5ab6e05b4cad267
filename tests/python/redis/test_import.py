"""Keys move between Valkey and the port with DUMP, RESTORE, MIGRATE and `zmesh import`."""

from __future__ import annotations

import json
import random
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from nodes import ZMESH, Cluster
from redis import Redis, ResponseError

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


@pytest.fixture
def urls(source: Redis, one: Redis, cluster: Cluster) -> tuple[str, str]:
    """The URLs of Valkey and of the port, which are both empty."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    source.config_set("bind", "127.0.0.1", "port", port)
    return f"redis://127.0.0.1:{port}", f"redis://127.0.0.1:{cluster.ports['n2']}"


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


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)


def imported(*arguments: str, code: int = 0) -> dict[str, Any]:
    """Runs `zmesh import`, and returns the counts that are not zero."""
    ran = run(ZMESH, "import", "--json", *arguments)
    assert ran.returncode == code, ran.stderr
    return {name: count for name, count in json.loads(ran.stdout).items() if count}


def database(url: str, number: int) -> Redis:
    return Redis.from_url(url, db=number, protocol=3, socket_timeout=60)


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
    source.hset("expiring", "field", 1)
    source.execute_command("hexpire", "expiring", 5_000, "fields", 1, "field")
    one.set("key", "old")
    with pytest.raises(ResponseError, match="fields cannot expire"):
        one.restore("key", 0, source.dump("expiring"), replace=True)
    assert (one.keys(), one.get("key")) == ([b"key"], b"old")


def fill_large(client: Redis) -> None:
    # Random values do not compress, so each of these payloads exceeds 8 MiB.
    large = [random.Random(seed).randbytes(5_000) for seed in range(1_800)]
    client.rpush("large:list", *large)
    client.sadd("large:set", *large)
    client.hset("large:hash", mapping=dict.fromkeys(large, 1))
    client.zadd("large:zset", dict.fromkeys(large, 1))
    fill_stream(client, "large:stream", [it.hex() for it in large])
    client.expire("large:zset", 5_000)


def test_import_copies_every_type_and_large_collections(
    source: Redis, one: Redis, urls: tuple[str, str]
) -> None:
    fill(source)
    fill_large(source)
    source.rpush("backlog", *range(200_000))
    source.set("large:string", random.Random(0).randbytes(8 << 20))
    source.mset({f"page:{at}": at for at in range(600)})
    assert imported(*urls) == {"copied": source.dbsize(), "equal": source.dbsize()}
    assert_same(source, one)


@pytest.mark.parametrize("job", [lambda at: b"%0400d" % at, lambda at: random.Random(at).randbytes(400)])
def test_import_copies_any_key_that_fits_a_small_store(
    source: Redis, urls: tuple[str, str], tmp_path: Path, job: Callable[[int], bytes]
) -> None:
    for start in range(0, 100_000, 1_000):
        source.rpush("jobs", *map(job, range(start, start + 1_000)))
    with Cluster(tmp_path, ["n1"], "--memory-max=512MiB") as cluster:
        small = urls[0], f"redis://127.0.0.1:{cluster.ports['n1']}"
        assert imported(*small) == {"copied": 1, "equal": 1}
        assert imported(*small) == {"existing": 1, "equal": 1}
        source.lset("jobs", 77_777, "changed")
        source.set("refused", random.Random(0).randbytes(40 << 20))
        assert imported(*small, code=1) == {"existing": 1, "failed": 1, "different": 1}


def test_large_stream_keeps_the_pending_entries_that_were_deleted(
    source: Redis, one: Redis, urls: tuple[str, str]
) -> None:
    fill_stream(source, "stream", [random.Random(seed).randbytes(5_000).hex() for seed in range(1_800)])
    source.xdel("stream", "1-1")
    assert imported(*urls) == {"copied": 1, "equal": 1}
    assert pending(one, b"stream", b"group") == pending(source, b"stream", b"group")


def test_import_names_the_settings_that_it_does_not_copy(source: Redis, urls: tuple[str, str]) -> None:
    source.function_load("#!lua name=mine\nredis.register_function('f', function() return 1 end)")
    source.config_set("notify-keyspace-events", "Ex")
    try:
        assert imported(*urls) == {"omitted_settings": ["functions", "notify-keyspace-events"]}
    finally:
        source.function_flush()
        source.config_set("notify-keyspace-events", "")


def test_import_follows_the_databases_of_the_urls(urls: tuple[str, str]) -> None:
    def copied() -> dict[int, bytes]:
        values = {number: database(new, number).get("key") for number in range(16)}
        database(new, 0).flushall()
        return {number: value for number, value in values.items() if value}

    old, new = urls
    database(old, 0).set("key", "zero")
    database(old, 3).set("key", "three")
    assert imported(old, new) == {"copied": 2, "equal": 2}
    assert copied() == {0: b"zero", 3: b"three"}
    assert imported(f"{old}/0", f"{new}/0")["omitted_databases"] == [3]
    assert copied() == {0: b"zero"}
    for suffix, number in {"": 3, "/0": 0, "/5": 5}.items():
        imported(f"{old}/3", new + suffix)
        assert copied() == {number: b"three"}
    assert run(ZMESH, "import", old, f"{new}/0").returncode == 2
    assert copied() == {}


def test_import_uses_passwords_and_never_shows_them(
    source: Redis, urls: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def use(source: str, target: str) -> None:
        monkeypatch.setenv("SOURCE_REDIS_URL", source)
        monkeypatch.setenv("TARGET_REDIS_URL", target)

    password, file = "secret/with@every:sign?#%", tmp_path / "password"
    file.touch(0o600)
    file.write_text(password)
    source.set("key", 1)
    source.config_set("requirepass", password)
    try:
        with Cluster(tmp_path, ["n1"], f"--redis-password-file={file}") as cluster:
            bare = urls[0], f"redis://127.0.0.1:{cluster.ports['n1']}"
            old, new = (it.replace("//", f"//:{quote(password, safe='')}@") + "/0" for it in bare)
            for right in (old, new):
                for wrong in (right.replace("with", "wrong"), right.replace("%2F", "/"), bare[right == new]):
                    use(*(wrong if it == right else it for it in (old, new)))
                    ran = run(ZMESH, "import")
                    assert ran.returncode and "secret" not in ran.stdout + ran.stderr, ran
            use(old, new)
            assert imported() == {"copied": 1, "equal": 1}
    finally:
        source.config_set("requirepass", "")


def test_import_overwrites_only_with_replace(source: Redis, one: Redis, urls: tuple[str, str]) -> None:
    source.mset({"same": 1, "changed": 1, "missing": 1})
    one.mset({"same": 1, "changed": 2, "extra": 2})
    assert imported(*urls, "--check", code=1) == {"equal": 1, "different": 2, "only_in_target": 1}
    assert one.mget("changed", "missing") == [b"2", None]
    ran = run(ZMESH, "import", *urls)
    assert (ran.returncode, one.mget("changed", "missing")) == (1, [b"2", b"1"])
    assert ran.stdout.startswith("1 keys copied, 2 already there, 0 failed\n2 keys equal, 1 different")
    assert "key changed" in ran.stderr
    assert imported(*urls, "--replace") == {"copied": 3, "equal": 3, "only_in_target": 1}
    assert one.mget("changed", "extra") == [b"1", b"2"]


def test_check_finds_each_small_difference(source: Redis, one: Redis, urls: tuple[str, str]) -> None:
    fill(source)
    imported(*urls)
    for change in (
        "append text x",
        "expire number 5000",
        "persist list:few",
        "expire set:few 500",
        "lset list:long -1 x",
        "sadd set:many extra",
        "hset hash:few a b",
        "zincrby zset:many 0.000001 1",
        "xdel stream 80-0",
        "xack stream group 1-0",
        "xclaim stream group bob 0 1-0",
        "xsetid stream 999-0",
        "xgroup setid stream group 9-0",
        "xgroup destroy stream:empty group",
    ):
        one.execute_command(*change.split())
        assert imported(*urls, "--check", code=1)["different"] == 1, change
        imported(*urls, "--replace")


def test_import_names_the_keys_that_it_cannot_copy(source: Redis, one: Redis, urls: tuple[str, str]) -> None:
    source.mset({"small": 1, "long": "x" * (9 << 20)})
    source.hset("expiring", "field", 1)
    source.execute_command("hexpire", "expiring", 5_000, "fields", 1, "field")
    source.xadd("zmesh:topic", {"field": 1})
    ran = run(ZMESH, "import", *urls)
    assert (ran.returncode, one.keys()) == (1, [b"small"]), ran
    assert ran.stdout.startswith("1 keys copied, 0 already there, 3 failed\n"), ran
    assert all(f"key {name}" in ran.stderr for name in ("long", "expiring", "zmesh:topic"))


def test_import_refuses_swapped_arguments(source: Redis, one: Redis, urls: tuple[str, str]) -> None:
    source.set("key", "precious")
    one.set("key", "rehearsal")
    ran = run(ZMESH, "import", "--replace", *reversed(urls))
    assert (ran.returncode, source.get("key")) == (2, b"precious")
    assert "the target is not zmesh" in ran.stderr
