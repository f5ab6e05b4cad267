"""Behavior specific to the Redis port: integration with zmesh, failures, passwords and limits."""

from __future__ import annotations

import itertools
import json
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from nodes import ZMESH, Cluster, until
from redis import (
    AuthenticationError,
    BusyLoadingError,
    Connection,
    Redis,
    RedisError,
    ResponseError,
    WatchError,
)
from redis.backoff import NoBackoff
from redis.retry import Retry


def connect(cluster: Cluster, name: str = "n1", password: str | None = None) -> Redis:
    return Redis(
        "127.0.0.1", cluster.ports[name], password=password, retry=Retry(NoBackoff(), 0), socket_timeout=60
    )


def test_strings_are_keys_of_the_store(cluster: Cluster, one: Redis) -> None:
    one.set("colour", "red", ex=600)
    assert cluster.run("kv", "get", "colour").strip() == b"red"
    with one.pipeline() as transaction, pytest.raises(WatchError):
        transaction.watch("colour")
        cluster.run("kv", "set", "colour", "green")
        transaction.multi()
        transaction.set("colour", "blue").execute()
    assert (one.get("colour"), one.ttl("colour")) == (b"green", -1)
    one.pexpire("colour", 50)
    until(lambda: not cluster.run("kv", "list", "colour", "--json").strip())


def test_channels_are_subjects(cluster: Cluster, one: Redis, other: Redis) -> None:
    with other.pubsub() as subscriber:
        subscriber.psubscribe("news.t*")
        assert subscriber.get_message(timeout=60)["type"] == "psubscribe"
        one.publish("news.sport", "not wanted")
        one.pipeline().set("k", "v").publish("news.to day", b"\xff").execute()
        cluster.run("publish", "news.tech", '{"a":1}')
        found = [subscriber.get_message(timeout=60) for _ in range(2)]
    assert {it["channel"]: it["data"] for it in found} == {b"news.to day": b"\xff", b"news.tech": b'{"a":1}'}


def test_topics_are_streams(cluster: Cluster, one: Redis, other: Redis) -> None:
    key = "zmesh:orders"
    one.xgroup_create(key, "packers", "0", mkstream=True)
    with pytest.raises(ResponseError, match="BUSYGROUP"):
        one.xgroup_create(key, "packers")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(other.xread, {key: "0"}, block=0)
        cluster.run("log", "append", "orders", "tea")
        entries = waiting.result()[0][1]
    assert entries == [(b"0-1", {b"value": b"tea"})]
    entries += [
        (one.xadd(key, it), it) for it in ({b"key": b"k", b"value": b"milk"}, {b"b": b"1", b"a": b"2"})
    ]
    assert b"milk" in cluster.run("log", "read", "orders")
    assert (other.xrange(key), other.xrevrange(key, count=2)) == (entries, entries[:0:-1])
    assert other.xreadgroup("packers", "ada", {key: ">"}, block=0)[0][1] == entries
    assert [other.xack(key, "packers", "0-1", "1-1", "2-1") for _ in range(2)] == [3, 0]
    assert not other.xreadgroup("packers", "bob", {key: ">"}, block=50)
    one.xgroup_create(key, "lookers", "0")
    assert other.xreadgroup("lookers", "ada", {key: ">"}, block=0, noack=True)[0][1] == entries
    assert (one.xtrim(key, 1), one.xlen(key), one.xgroup_destroy(key, "packers")) == (2, 1, True)


def test_a_dump_has_every_type(cluster: Cluster, one: Redis, tmp_path: Path) -> None:
    one.pipeline().set("s", 1, ex=900).hset("h", "f", 2).rpush("l", 3, 4).zadd("z", {"m": 5}).xadd(
        "x", {"f": 6}
    ).execute()
    cluster.run("dump", str(tmp_path / "dump"))
    with Cluster(tmp_path, ["n1"]) as new:
        new.run("restore", str(tmp_path / "dump"))
        both = [
            it.pipeline().expiretime("s").hgetall("h").lrange("l", 0, -1)
            for it in (connect(cluster), connect(new))
        ]
        before, after = (it.zscore("z", "m").xrange("x").dbsize().execute() for it in both)
    assert before == after and after[-1] == 5


def test_kills_lose_nothing_and_repeat_nothing(tmp_path: Path) -> None:
    done, stop, numbers = list[int](), threading.Event(), itertools.count()

    def write(name: str) -> None:
        while not stop.is_set():
            try:
                number, least = next(numbers), len(done)
                with connect(cluster, name) as client:
                    assert client.llen("list") >= least
                    length, count = client.pipeline().rpush("list", number).incr("count").execute()
                assert length == count
                done.append(number)
            except RedisError:
                stop.wait(0.05)

    with Cluster(tmp_path, ["n1", "n2", "n3"]) as cluster, ThreadPoolExecutor(6) as pool:
        writers = pool.map(write, list(cluster.ports) * 2)
        try:
            # Every member is killed in turn, so the leader is too.
            for name, step in itertools.product(list(cluster.ports), [cluster.kill, cluster.start]):
                enough = len(done) + 50
                until(lambda enough=enough: len(done) > enough)
                step(name)
        finally:
            stop.set()
        list(writers)
        stored = [int(number) for number in connect(cluster).lrange("list", 0, -1)]
        assert set(done) <= set(stored) and len(set(stored)) == len(stored)
        cluster.kill("n2")
        cluster.kill("n3")
        with pytest.raises(BusyLoadingError, match="nothing was done"):
            connect(cluster).get("count")


def test_passwords(tmp_path: Path) -> None:
    refused = subprocess.run(
        [ZMESH, "config", "check", "--json", "--redis=0.0.0.0"], capture_output=True, check=False
    )
    assert refused.returncode == 2 and "--redis-password-file" in str(json.loads(refused.stderr))
    file, password = tmp_path / "passwords", "correct-horse-battery"
    file.touch(0o600)
    file.write_text(f"\ufeff{password}\r\n")
    with Cluster(tmp_path, ["n1"], f"--redis-password-file={file}") as cluster:
        with pytest.raises(AuthenticationError):
            connect(cluster, password="wrong").ping()
        with socket.create_connection(("127.0.0.1", cluster.ports["n1"]), 60) as raw:

            def ask(line: str) -> bytes:
                raw.sendall(f"{line}\r\n".encode())
                return raw.recv(999).split()[0]

            assert [ask(it) for it in ("set k v", f"auth {password}", "get k")] == [
                b"-NOAUTH",
                b"+OK",
                b"$-1",
            ]
            assert connect(cluster, password=password).set("k", "v")
            file.write_text("another-long-password")
            until(lambda: ask("get k") == b"-NOAUTH")


def test_large_values_and_long_pipelines(cluster: Cluster, one: Redis) -> None:
    largest = bytes(8 << 20)
    assert one.pipeline(transaction=False).set("k", largest).get("k").get("k").execute() == [
        True,
        largest,
        largest,
    ]
    assert one.mget("k", "k") == [largest, largest]
    # Exceeds the socket buffers in both directions, and nothing is read until everything is sent.
    pipeline = one.pipeline(transaction=False)
    for _ in range(400):
        pipeline.echo(largest[:50_000])
    assert len(pipeline.execute()) == 400
    with pytest.raises(RedisError):
        connect(cluster).set("k", largest * 2)
    assert one.strlen("k") == len(largest)


def test_commands_of_the_port_itself_are_unknown(one: Redis) -> None:
    with pytest.raises(ResponseError, match="unknown command"):
        one.execute_command("_watch", "k")


def test_a_command_too_large_to_block_is_refused(one: Redis) -> None:
    with pytest.raises(ResponseError, match="at most 1 MiB"):
        one.blpop([bytes(5 << 20)], 1)


def test_one_command_changes_a_whole_backlog(tmp_path: Path) -> None:
    with Cluster(tmp_path, ["n1"]) as cluster, connect(cluster) as client:
        assert client.sadd("set", *range(300_000)) == len(client.smembers("set")) == 300_000
        assert client.zadd("sorted", {str(it): it for it in range(100_000)}) == 100_000


def test_what_lettuce_sends_at_connect(cluster: Cluster) -> None:
    connection = Connection(host="127.0.0.1", port=cluster.ports["n1"], protocol=3, socket_timeout=60)

    def ask(line: str) -> Any:
        connection.send_command(*line.split())
        return connection.read_response()

    hello = ask("HELLO 3 SETNAME shop")
    assert isinstance(hello[b"id"], int)
    assert [hello[it] for it in (b"mode", b"role", b"version")] == [b"standalone", b"master", b"7.2.0"]
    for line in ("READONLY", "CLIENT SETINFO lib-name Lettuce", "CLIENT SETINFO lib-ver 7.0.0.RELEASE/1a2b"):
        assert ask(line) == b"OK"
    with pytest.raises(ResponseError, match="unknown subcommand"):
        ask("CLIENT MAINT_NOTIFICATIONS on moving-endpoint-type internal-ip")
    assert ask("CLIENT GETNAME") == b"shop"
    connection.disconnect()


def test_client_reply_silences_replies_but_not_commands(cluster: Cluster, one: Redis) -> None:
    lines = ["client reply off", "incr n", "client reply on", "client reply skip", "incr n", "incr n", "quit"]
    with socket.create_connection(("127.0.0.1", cluster.ports["n1"]), 60) as raw:
        raw.sendall("".join(f"{line}\r\n" for line in lines).encode())
        assert raw.makefile("rb").read().split() == [b"+OK", b":3", b"+OK"]


def test_a_channel_has_no_subscriber_once_unsubscribe_is_confirmed(one: Redis) -> None:
    with one.pubsub() as subscriber:
        for _ in range(20):
            for command, count in ((subscriber.subscribe, 1), (subscriber.unsubscribe, 0)):
                command("brief")
                until(lambda: (subscriber.get_message(timeout=1) or {}).get("type", "").endswith("subscribe"))
                assert one.publish("brief", "") == count
