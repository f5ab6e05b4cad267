"""The forms of names and arguments that a Python programmer tries first."""

from __future__ import annotations

import socket
from datetime import timedelta

import pytest
from conftest import Cluster

import zmesh

MINUTE = timedelta(minutes=1)


def test_durations_accept_a_timedelta(cluster: Cluster) -> None:
    with cluster.node(timeout=MINUTE, ghost_timeout=MINUTE) as node:
        node.serve("left")(lambda sender, value: sender.time_left)
        assert 30 < node.request(node.id, "left", timeout=MINUTE) <= 60
        with node.kv.lock(node.id, ttl=MINUTE, timeout=MINUTE), node.kv.lease(MINUTE):
            node.kv.set(node.id, "a", ttl=MINUTE)
            node.kv.set_many({node.id: "b"}, ttl=MINUTE)
            node.kv.expire(node.id, 2 * MINUTE)
        entry = node.kv.describe(node.id, timeout=MINUTE)
        assert entry and entry.ttl and 60 < entry.ttl <= 121
        assert not list(node.subscribe("quiet", wait=MINUTE, timeout=timedelta(0)))
        with pytest.raises(TypeError):
            node.kv.get(node.id, timeout="1s")  # type: ignore[arg-type]


def test_addresses_names_and_version_are_those_of_the_command_line(cluster: Cluster) -> None:
    with zmesh.Node(connect=", ".join(cluster.addresses), cluster=cluster.name, timeout=30) as node:
        node.kv.set(node.id, "a")
        assert node.kv.delete(node.id)
    assert zmesh.__version__ == cluster.run("version")[0]["zmesh"]


def test_call_without_a_link_is_unreachable() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        node = zmesh.Node(connect=f"tcp://127.0.0.1:{unused.getsockname()[1]}")
        with node, pytest.raises(zmesh.Unreachable, match="has no link"):
            node.call("anything")
