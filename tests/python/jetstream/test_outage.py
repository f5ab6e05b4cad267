"""Streams must not take core NATS down with them, and a dead client must not keep its consumers."""

from __future__ import annotations

from pathlib import Path

from servers import CANDIDATE, Cluster
from wire import Connection


def test_connection_outlasts_a_stream_without_a_leader(tmp_path: Path) -> None:
    with Cluster(CANDIDATE, tmp_path, [4221, 4222]) as cluster:
        cluster.await_ready()
        with Connection(4221, timeout=30) as connection:
            connection.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s"], "num_replicas": 2})
            connection.subscribe("other")
            with cluster.killed(4222):
                for _ in range(100):
                    connection.publish("s", "", "x" * 100_000)
                connection.publish("other", "", "last")
                assert connection.receive().data == "last"


def test_silent_client_is_disconnected_after_two_pings(tmp_path: Path) -> None:
    with Cluster("zmesh", tmp_path, [4221], "--nats-ping-interval=100ms") as cluster:
        cluster.await_ready()
        with Connection(4221, timeout=30) as connection, connection.socket.makefile("rb") as received:
            assert received.read().endswith(b"PING\r\nPING\r\n-ERR 'Stale Connection'\r\n")
