"""Streams that native clients, transactions and Redis clients also use."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator

import pytest
from servers import CANDIDATE, Cluster, eventually, peer_port
from wire import Connection, Json

pytestmark = pytest.mark.skipif(CANDIDATE != "zmesh", reason="needs zmesh's own clients")
PORT, REDIS_PORT = 4301, 6301


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    flags = "--log-groups=1", f"--redis=127.0.0.1:{REDIS_PORT}"
    with Cluster("zmesh", tmp_path_factory.mktemp("native"), [PORT], *flags) as started:
        started.await_ready()
        yield started


def call(method: str, body: Json | str = "") -> Json:
    with Connection(PORT) as connection:
        return connection.succeed(method, body)


def create(name: str, **config: object) -> Json:
    return call(f"STREAM.CREATE.{name}", {"name": name} | config)


def last_sequence(name: str) -> int:
    return int(call(f"STREAM.INFO.{name}")["state"]["last_seq"])


def commit(topic: str, *, wait: bool = False) -> None:
    command = [os.environ["ZMESH"], "kv", "txn", f"--connect=tcp://127.0.0.1:{peer_port(PORT)}"]
    transaction = {"then": [{"append": topic, "value": "v"}], "wait": wait}
    subprocess.run([*command, "--timeout=60s"], input=json.dumps(transaction), text=True, check=True)


def test_full_stream_takes_a_replacement(cluster: Cluster) -> None:
    create("BUCKET", discard="new", max_msgs=1, max_msgs_per_subject=1)
    for value in "ab":
        cluster.zmesh("log", "append", "BUCKET", value)
    assert last_sequence("BUCKET") == 2


def test_outbox_fills_a_stream_exactly(cluster: Cluster) -> None:
    create("FULL", discard="new", max_msgs=2)
    for _ in range(7):
        commit("FULL")
    for last in (2, 4, 6):
        eventually("records", lambda last=last: last_sequence("FULL") >= last)
        assert last_sequence("FULL") == last
        eventually("the reason", lambda: "is full" in cluster.zmesh("kv", "outbox"))
        call("STREAM.PURGE.FULL")
    eventually("the last record", lambda: last_sequence("FULL") == 7)


def test_record_for_a_sealed_stream_reaches_its_successor(cluster: Cluster) -> None:
    call("STREAM.UPDATE.OLD", create("OLD")["config"] | {"sealed": True})
    commit("OLD")
    eventually("the reason", lambda: "sealed" in cluster.zmesh("kv", "outbox"))
    call("STREAM.DELETE.OLD")
    commit("OLD", wait=True)
    assert create("OLD")["state"]["messages"] == 2
    assert call("STREAM.MSG.GET.OLD", {"seq": 1})["message"]["data"] == "dg=="


def test_redis_counts_and_trims_existing_records(cluster: Cluster) -> None:
    create("GAPS")
    cluster.zmesh("log", "append", "GAPS", *"abcde")
    call("STREAM.MSG.DELETE.GAPS", {"seq": 4})
    with socket.create_connection(("127.0.0.1", REDIS_PORT), 60) as redis, redis.makefile() as replies:
        redis.sendall(b"XLEN zmesh:GAPS\r\nXTRIM zmesh:GAPS MAXLEN 3\r\nXLEN zmesh:GAPS\r\n")
        assert [replies.readline().strip() for _ in range(3)] == [":4", ":1", ":3"]


def test_purge_moves_the_ack_floor(cluster: Cluster) -> None:
    create("P")
    call("CONSUMER.CREATE.P.c", {"stream_name": "P", "config": {"durable_name": "c"}})
    cluster.zmesh("log", "append", "P", *"abc")
    call("STREAM.PURGE.P")
    assert call("CONSUMER.INFO.P.c")["ack_floor"]["stream_seq"] == 3


@pytest.mark.parametrize("limit", [-1, 100_000])
def test_configuring_a_group_keeps_a_large_pending_limit(cluster: Cluster, limit: int) -> None:
    create("WIDE")
    name = f"C{limit}"
    config = {"durable_name": name, "ack_policy": "explicit", "max_ack_pending": limit}
    before = call(f"CONSUMER.CREATE.WIDE.{name}", {"stream_name": "WIDE", "config": config})["config"]
    cluster.zmesh("log", "groups", "configure", "WIDE", name, "--tries-max=3")
    assert call(f"CONSUMER.INFO.WIDE.{name}")["config"] == before | {"max_deliver": 3}
    cluster.zmesh("log", "groups", "configure", "WIDE", name, "--tries-max=4", "--pending-max=9")
    assert call(f"CONSUMER.INFO.WIDE.{name}")["config"] == before | {"max_deliver": 4, "max_ack_pending": 9}
