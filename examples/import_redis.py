"""Copies every key of a running Redis or Valkey to zmesh, with its database and its TTL.

    python3 import_redis.py redis://:PASSWORD@old-host:6379 redis://127.0.0.1:6380

`zmesh import` does that for feature level 5. This also works with earlier members, because it copies a
large collection in parts.

Needs redis-py. The source is only read. Each key is replaced atomically, so a second run is safe. A key
that cannot be copied is reported and left unchanged, and the exit code is then 1.
"""

from __future__ import annotations

import sys
import time
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from typing import Any

from redis import Redis, RedisError, ResponseError
from redis.connection import parse_url

PAYLOAD_BYTES_MAX = 8 << 20
# The first byte of the payload of a hash whose fields have TTLs.
EXPIRING_HASH_TYPES = range(22, 26)
PART = 500
# A temporary key expires after this many seconds without progress, in case this program is killed.
TEMPORARY_TTL = 600


def copy(source: Redis, target: Redis, key: bytes) -> bool:
    """Copies one key. Returns whether that succeeded."""
    try:
        payload, ttl, kind = source.pipeline().dump(key).pttl(key).type(key).execute()
        if payload is not None and not restore(target, key, payload, ttl):
            if kind == b"hash" and payload[0] in EXPIRING_HASH_TYPES:
                raise ValueError("hash fields cannot expire")
            copy_in_parts(source, target, key, kind, ttl)
    except (RedisError, ValueError) as error:
        print(f"{key!r} was not copied: {error}", file=sys.stderr)
        return False
    return True


def restore(target: Redis, key: bytes, payload: bytes, ttl: int) -> bool:
    """Returns False if the key is too large for one command."""
    if len(payload) > PAYLOAD_BYTES_MAX:
        return False
    try:
        target.restore(key, 0 if ttl < 0 else max(ttl, 1), payload, replace=True)
    except ResponseError as error:
        if "too much work" in str(error):
            return False
        raise
    return True


def copy_in_parts(source: Redis, target: Redis, key: bytes, kind: bytes, ttl: int) -> None:
    """Builds a collection under a temporary name, and renames it when it is complete."""
    temporary, started = f"importing:{uuid.uuid4()}", time.monotonic()

    def write(items: Iterable[Any], command: Callable[[Redis, Any], object]) -> None:
        remaining = iter(items)
        while part := list(islice(remaining, PART)):
            pipeline = target.pipeline(transaction=False)
            for item in part:
                command(pipeline, item)
            pipeline.expire(temporary, TEMPORARY_TTL).execute()

    try:
        if kind == b"list":
            write(source.lrange(key, 0, -1), lambda to, value: to.rpush(temporary, value))
        elif kind == b"set":
            write(source.sscan_iter(key, count=PART), lambda to, member: to.sadd(temporary, member))
        elif kind == b"hash":
            write(source.hscan_iter(key, count=PART), lambda to, field: to.hset(temporary, *field))
        elif kind == b"zset":
            write(source.zscan_iter(key, count=PART), lambda to, scored: to.zadd(temporary, dict([scored])))
        elif kind == b"stream":
            write(stream(source, key, temporary), lambda to, words: to.execute_command(*words))
        else:
            raise ValueError(f"a {kind.decode()} may have at most 8 MiB")
        finish = target.pipeline().persist(temporary).rename(temporary, key)
        if ttl >= 0:
            finish.pexpire(key, ttl - int(1_000 * (time.monotonic() - started)))
        finish.execute()
    finally:
        target.delete(temporary)


def stream(source: Redis, key: bytes, name: str) -> Iterable[list[Any]]:
    """Yields the commands that rebuild a stream and its consumer groups under another name."""
    # `xinfo_stream` cannot ask for more than ten entries.
    described = source.execute_command("XINFO", "STREAM", key, "FULL", "COUNT", 0)
    for entry, fields in described[b"entries"]:
        yield ["XADD", name, entry, *fields]
    yield ["XSETID", name, described[b"last-generated-id"]]
    for group in described[b"groups"]:
        yield ["XGROUP", "CREATE", name, group[b"name"], group[b"last-delivered-id"]]
        for consumer in group[b"consumers"]:
            yield ["XGROUP", "CREATECONSUMER", name, group[b"name"], consumer[b"name"]]
        for entry, consumer, delivered, count in group[b"pending"]:
            options = ["TIME", delivered, "RETRYCOUNT", count, "FORCE"]
            yield ["XCLAIM", name, group[b"name"], consumer, 0, entry, *options]


def main(source_url: str, target_url: str) -> int:
    connect = partial(Redis.from_url, protocol=3, socket_timeout=120)
    if any("db" in parse_url(url) for url in (source_url, target_url)):
        sys.exit("a URL names a database, but this copies all of them: remove it, or use `zmesh import`")
    copied = failed = 0
    for database in connect(source_url).info("keyspace"):
        source, target = (connect(url, db=int(database[2:])) for url in (source_url, target_url))
        keys = source.scan_iter(count=PART)
        # Concurrent writes share a disk sync.
        with ThreadPoolExecutor(32) as pool:
            while part := list(islice(keys, PART)):
                results = list(pool.map(partial(copy, source, target), part))
                copied, failed = copied + results.count(True), failed + results.count(False)
    print(f"{copied} keys copied, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) == 3 else __doc__)
