"""Clients that leave a consumer, and continue later."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from servers import CANDIDATE, Cluster, eventually
from wire import Connection
from workload import define_consumer

PORT = 4222
INBOX = "_INBOX.resumed"
# An earlier test's abandoned pull can still get a status at `INBOX`.
PUSHED = "_INBOX.pushed"
PULL = "$JS.API.CONSUMER.MSG.NEXT.S.A"


@pytest.fixture(scope="module")
def _server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with Cluster(CANDIDATE, tmp_path_factory.mktemp("resuming"), [PORT]) as cluster:
        cluster.await_ready()
        yield


@pytest.fixture
def client(_server: None) -> Iterator[Connection]:
    with Connection(PORT) as connection:
        connection.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s"]})
        yield connection
        connection.succeed("STREAM.DELETE.S")


def abandon_pull(client: Connection) -> None:
    client.request(*define_consumer("A", {}))
    client.request("s", "first")
    with Connection(PORT) as puller:
        puller.publish(PULL, puller.subscribe(INBOX), {"batch": 2, "expires": 60 * 10**9})
        assert puller.receive().data == "first"
        time.sleep(0.2)


def test_waiting_pull_survives_a_reconnect(client: Connection) -> None:
    abandon_pull(client)
    time.sleep(2.1)
    with Connection(PORT) as puller:
        puller.subscribe(INBOX)
        puller.publish("s", "", "second")
        assert puller.receive().data == "second"


def test_abandoned_pull_takes_nothing(client: Connection) -> None:
    abandon_pull(client)
    eventually("the disconnect", lambda: client.succeed("CONSUMER.INFO.S.A")["num_waiting"] == 0)
    client.request("s", "second")
    assert client.request(PULL).data == "second"


def test_drain_without_acknowledgements_loses_nothing(client: Connection) -> None:
    client.request(*define_consumer("A", {"ack_policy": "none", "deliver_subject": PUSHED}))
    received: list[int] = []
    for start in range(0, 100, 5):
        with Connection(PORT) as subscriber:
            subscriber.subscribe(PUSHED)
            while len(received) < start:
                received.append(int(subscriber.receive().data))
            assert received == list(range(start))
            for number in range(start, start + 5):
                client.request("s", str(number))
            # The empty message follows all that the ended subscription has got.
            subscriber.publish(subscriber.subscribe(), "")
            subscriber.oldest = 0
            while data := subscriber.receive().data:
                received.append(int(data))
