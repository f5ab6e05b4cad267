"""Runs the programs of docs/guide/zeromq.md."""

from __future__ import annotations

import pytest
from conftest import Node, World, until


@pytest.mark.parametrize("worker", ["worker.py", "worker.mjs", "concurrent_worker.py"])
def test_client_reaches_a_worker_on_another_node(world: World, node: Node, worker: str) -> None:
    world.node(f"--peer={node.address}").run(worker)
    node.until_served(b"math.sum", b"[]")
    assert node.output("client.py") == "6"


def test_subscriber_receives_a_publication(node: Node) -> None:
    subscriber = node.run("subscriber.py")
    until(lambda: node.output("publisher.py") == "" and subscriber.poll() is not None)
    assert subscriber.communicate()[0] == b"[b'weather.oslo.wind', b'12']\n"


def test_client_with_an_allowed_key_is_served(world: World) -> None:
    server = world.zmesh("key", "new", "node.key")
    world.zmesh("key", "allow", "worker", world.zmesh("key", "new", "worker.key"), "--allow-list=node.allow")
    node = world.node("--key-file=node.key", "--allow-list=node.allow")
    assert node.output("secure_client.py", server) == "[b'OK', b'hello']"
