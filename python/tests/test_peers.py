"""Selecting peers by their labels, and the events of their links."""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Iterator

import pytest
from conftest import wait_until

import zmesh


@pytest.fixture
def hub() -> Iterator[zmesh.Node]:
    with zmesh.Node("hub", bind="tcp://127.0.0.1:0", timeout=30) as node:
        yield node


@pytest.fixture
def workers(hub: zmesh.Node) -> Iterator[list[zmesh.Node]]:
    with contextlib.ExitStack() as stack:
        nodes = []
        for name, cores in (("db1", "4"), ("db2", "16"), ("web", "32")):
            labels = {"host": name, "cores": cores}
            node = stack.enter_context(zmesh.Node(name, connect=hub.address, labels=labels))
            node.on_request("divide")(lambda sender, by, cores=int(cores): by // (cores - 4))
            hub.wait_for(name)
            nodes.append(node)
        yield nodes


def test_filter_compares_numbers_and_searches_text(hub: zmesh.Node, workers: list[zmesh.Node]) -> None:
    large = pickle.loads(pickle.dumps(zmesh.Filter("cores>=8, host~^db")))
    assert hub.wait_for(large).id == "db2"
    assert hub.request(large, "divide", 24) == 2
    assert hub.tick_all(zmesh.Filter("cores>4, @down"), "any") == 2
    with pytest.raises(ValueError, match="invalid filter"):
        zmesh.Filter("host~(")


def test_request_all_returns_each_reply_or_error(hub: zmesh.Node, workers: list[zmesh.Node]) -> None:
    replies = hub.request_all({}, "divide", 84)
    assert replies.pop("db1").code == "HANDLER_ERROR"
    assert replies == {"db2": 7, "web": 3}
    with pytest.raises(zmesh.Unreachable):
        hub.request_all({"host": "none"}, "divide", 1)


def test_labels_can_change(hub: zmesh.Node, workers: list[zmesh.Node]) -> None:
    workers[0].set_labels({"cores": "64"})
    assert hub.wait_for(zmesh.Filter("cores>32, !host")).id == "db1"
    with pytest.raises(ValueError, match="label"):
        workers[0].set_labels({"long": "x" * 300})
    assert workers[0].labels() == {"cores": "64"}


def test_unknown_preset_is_refused() -> None:
    with pytest.raises(ValueError, match="low-latency"):
        zmesh.Node(preset="fast")  # type: ignore[arg-type]


@pytest.mark.parametrize("listen", [False, True])
def test_event_has_the_direction_and_the_true_reason(hub: zmesh.Node, listen: bool) -> None:
    """The service is also offered by the relay, which withdraws it only after the goodbye."""
    with zmesh.Node("watcher", connect=hub.address, listen=listen) as watcher:
        watcher.wait_for("hub")
        at_hub, at_watcher = hub.events(timeout=30), watcher.events(timeout=1)
        with zmesh.Node("service", connect=hub.address, listen=True):
            wait_until(lambda: any(it.id == "service" for it in watcher.peers()))
        joined = next(it for it in at_hub if it.node == "service")
        assert (joined.kind, joined.direction) == ("joined", "downstream")
        seen = [it for it in at_watcher if it.node == "service" and it.kind != "labels"]
        changes = [(it.kind, it.detail) for it in seen]
        once = [("joined", ""), ("left", "goodbye")]
        # Two listeners dial each other, and the second handshake may follow the first goodbye.
        assert changes == once or (listen and changes == once * 2)
        assert seen[1].direction is not None
