"""Streams must not take core NATS down with them, and a dead client must not keep its consumers."""

from __future__ import annotations

import time
from pathlib import Path

from servers import CANDIDATE, Cluster
from wire import Connection, delivery
from workload import define_consumer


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


def test_connected_client_misses_no_message_after_a_pause(tmp_path: Path) -> None:
    """Without acknowledgements, or with cumulative ones, nothing would repair a gap."""
    consumers, messages = 20, 500
    with Cluster(CANDIDATE, tmp_path, [4221, 4222, 4223]) as cluster:
        cluster.await_ready()
        with Connection(4221, timeout=30) as client:
            client.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s"], "num_replicas": 3})
            for _ in range(messages):
                client.publish("s", "", "data")
            for number in range(consumers):
                client.request(*define_consumer(f"c{number}", {"ack_policy": "none"}))
            inbox, last = client.subscribe(), {f"c{number}": 0 for number in range(consumers)}
            for name in last:
                client.publish(f"$JS.API.CONSUMER.MSG.NEXT.S.{name}", inbox)
            for turn in range(1_000):
                message = client.receive()
                name = message.reply.split(".")[3]
                last[name] += 1
                assert delivery(message)["stream_seq"] == last[name]
                client.publish(f"$JS.API.CONSUMER.MSG.NEXT.S.{name}", inbox)
                if turn in (300, 600):
                    # Longer than a command's usual timeout, and than the ghost timeout.
                    with cluster.paused(4222), cluster.paused(4221 if turn == 300 else 4223):
                        time.sleep(12)


def test_silent_client_is_disconnected_after_two_pings(tmp_path: Path) -> None:
    with Cluster("zmesh", tmp_path, [4221], "--nats-ping-interval=100ms") as cluster:
        cluster.await_ready()
        with Connection(4221, timeout=30) as connection, connection.socket.makefile("rb") as received:
            assert received.read().endswith(b"PING\r\nPING\r\n-ERR 'Stale Connection'\r\n")
