"""A live watcher gets every update of a key, although each replaces the one before."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from servers import CANDIDATE, Cluster
from wire import Connection, delivery

PORTS = [4221, 4222, 4223]
UPDATES = 100


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(CANDIDATE, tmp_path_factory.mktemp("watch"), PORTS) as cluster:
        yield cluster


@pytest.mark.parametrize("port", PORTS[:2])
@pytest.mark.parametrize(("history", "headers"), [(1, {}), (5, {"Nats-Rollup": "sub"})])
def test_watcher_gets_every_update(
    cluster: Cluster, port: int, history: int, headers: dict[str, str]
) -> None:
    cluster.await_ready()
    with Connection(PORTS[0], 30) as client, Connection(port) as watcher:
        client.call("STREAM.DELETE.S")
        limits = {"max_msgs_per_subject": history, "allow_rollup_hdrs": True}
        client.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"]} | limits)
        config = {"deliver_subject": watcher.subscribe(), "ack_policy": "none"}
        client.succeed("CONSUMER.CREATE.S", {"stream_name": "S", "config": config})
        for number in range(1, UPDATES + 1):
            assert client.request("s.key", str(number), headers).json()["seq"] == number
        for number in range(1, UPDATES + 1):
            message = watcher.receive()
            assert (message.data, delivery(message)["consumer_seq"]) == (
                str(number),
                number,
            )
        assert client.succeed("STREAM.INFO.S")["state"]["messages"] == 1


def test_heartbeats_stop_while_a_reconnected_watcher_may_lack_an_update(cluster: Cluster) -> None:
    cluster.await_ready()
    with Connection(PORTS[0], 30) as client:
        client.call("STREAM.DELETE.S")
        client.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s"]})
        client.request("s", "first")
        with Connection(PORTS[1]) as watcher:
            inbox = watcher.subscribe()
            config = {"deliver_subject": inbox, "ack_policy": "none", "max_deliver": 1, "flow_control": True}
            config |= {"idle_heartbeat": 10**8, "inactive_threshold": 60 * 10**9}
            client.succeed("CONSUMER.CREATE.S", {"stream_name": "S", "config": config})
            assert [watcher.receive().data for _ in range(3)] == ["first", "", ""]
        with Connection(PORTS[2]) as watcher:
            watcher.subscribe(inbox)
            assert watcher.receive().headers["Nats-Last-Consumer"] == "1"
            time.sleep(0.5)
            client.request("s", "second")
            assert [watcher.receive().data for _ in range(3)] == ["second", "", ""]
