"""Streams must not take core NATS down with them, and a dead client must not keep its consumers."""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from servers import CANDIDATE, Cluster, eventually
from wire import Connection, Json, delivery
from workload import HOUR, define_consumer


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


@pytest.mark.parametrize("method", ["CONSUMER.INFO.S.C", "DIRECT.GET.S.s", "STREAM.NAMES"])
def test_connection_outlasts_requests_without_a_leader(tmp_path: Path, method: str) -> None:
    """Each request would otherwise wait for its own timeout, a few hundred at a time."""
    with Cluster(CANDIDATE, tmp_path, [4221, 4222, 4223]) as cluster:
        cluster.await_ready()
        with Connection(4221, timeout=30) as client:
            stream = {"name": "S", "subjects": ["s"], "num_replicas": 3, "allow_direct": True}
            client.succeed("STREAM.CREATE.S", stream)
            client.request("s", "data")
            client.request(*define_consumer("C", {}))
            with cluster.paused(4222), cluster.paused(4223):
                client.subscribe("core")
                for _ in range(5_000):
                    client.publish(f"$JS.API.{method}", "_INBOX.nobody")
                client.publish("core", "", "last")
                assert client.receive().data == "last"
            eventually("an answer", lambda: "error" not in client.call("CONSUMER.INFO.S.C"))


@pytest.mark.parametrize(("subject", "size"), [("$JS.API.DIRECT.GET.S.s", 0), ("s", 10_000)])
def test_core_message_passes_work_that_waits_for_a_leader(tmp_path: Path, subject: str, size: int) -> None:
    with Cluster("zmesh", tmp_path, [4221, 4222, 4223]) as cluster:
        cluster.await_ready()
        with Connection(4221, timeout=30) as client:
            client.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s"], "allow_direct": True})
            client.request("s", "data")
            with cluster.paused(4222), cluster.paused(4223):
                inbox = client.subscribe()
                for _ in range(500):
                    client.publish(subject, inbox, "x" * size)
                client.publish(inbox, "", "core")
                assert client.receive().data == "core", "it has waited for the refusals"


def test_waiting_requests_leave_memory_for_core_clients(tmp_path: Path) -> None:
    with Cluster("zmesh", tmp_path, [4221, 4222], "--memory-max=512MiB") as cluster, ExitStack() as stack:
        cluster.await_ready()
        core, *getters = (stack.enter_context(Connection(4221, timeout=30)) for _ in range(31))
        core.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s"], "allow_direct": True})
        getters[0].request("s", "data")
        with cluster.paused(4222):
            for client in getters:
                request = f"PUB $JS.API.DIRECT.GET.S.s {client.subscribe()} 0\r\n\r\n"
                client.socket.sendall(request.encode() * 600)
            inbox = core.subscribe()
            for _ in range(20):
                core.publish(inbox, "", "x" * 40_000)
                assert len(core.receive().data) == 40_000
            assert getters[0].poll() is None, "they have waited for the refusals"


def test_consumer_sequence_has_no_gap_after_requests_have_expired_in_a_pause(tmp_path: Path) -> None:
    """An ordered consumer of nats.js would take it for a loss, and stall until it misses its heartbeats."""
    request = {"batch": 100, "expires": 1_000_000_000}
    with Cluster(CANDIDATE, tmp_path, [4221, 4222, 4223]) as cluster, ExitStack() as stack:
        cluster.await_ready()
        clients = {
            it: stack.enter_context(Connection(4221, timeout=30)) for it in ("none", "explicit", "all")
        }
        clients["none"].succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s"], "num_replicas": 3})
        for policy, client in clients.items():
            client.request(*define_consumer(policy, {"ack_policy": policy}))
            client.request("s", "data")
        inboxes = {policy: client.subscribe() for policy, client in clients.items()}

        def pull(policy: str, body: Json) -> None:
            clients[policy].publish(f"$JS.API.CONSUMER.MSG.NEXT.S.{policy}", inboxes[policy], body)

        for policy, client in clients.items():
            pull(policy, {"batch": 1})
            assert delivery(client.receive())["consumer_seq"] == 1
        with cluster.paused(4222), cluster.paused(4223):
            for policy in clients:
                pull(policy, request)
            for policy, client in clients.items():
                assert client.receive().status.startswith(("408", "409"))
                pull(policy, request | {"expires": HOUR} | ({"max_bytes": 1_000} if policy == "all" else {}))
        for client in clients.values():
            assert [delivery(client.receive())["consumer_seq"] for _ in range(2)] == [2, 3]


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
