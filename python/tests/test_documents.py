"""Shared documents."""

from __future__ import annotations

import asyncio
import datetime
import decimal
import math
from typing import Any

import pytest
from conftest import Cluster

import zmesh
import zmesh.aio


def test_copies_follow_each_other_and_the_binary(cluster: Cluster, node: zmesh.Node) -> None:
    """A copy's own changes are not reported unless it asks for them."""
    ada, bob = node.documents.open("trip"), node.documents.open("trip")
    assert ada.view() == zmesh.View(0, None)
    own, others = ada.changes(timeout=0), bob.changes(timeout=0)
    ada.set({"on": "2030-01-02", "stops": ()})
    version = ada.patch([{"op": "add", "path": "/stops/-", "value": "Köln"}])
    changes = list(others)
    assert len(changes) == 2 and list(own) == []
    added = [{"op": "add", "path": "/stops/-", "value": "Köln"}]
    assert changes[1] == zmesh.DocumentChange(version, node.id, added)
    cluster.command("doc", "patch", "trip", '[{"op": "add", "path": "/by", "value": 1.5}]')
    assert bob.refresh() == zmesh.View(version + 1, {"by": 1.5, "on": "2030-01-02", "stops": ["Köln"]})
    assert node.documents.list("tr") == {"trip": version + 1}
    assert node.documents.delete("trip") and not node.documents.delete("trip")
    assert ada.refresh().value is None


@pytest.mark.parametrize("value", [decimal.Decimal(4), [datetime.date(2030, 1, 2)], {1: "a"}, {None: "a"}])
def test_value_that_would_be_read_back_as_text_is_refused(node: zmesh.Node, value: object) -> None:
    document = node.documents.open("typed")
    with pytest.raises(TypeError, match="read back as text"):
        document.set({"a": value})
    assert document.refresh().value is None


def test_only_changes_of_the_same_part_conflict(node: zmesh.Node) -> None:
    """The error names the change that came first."""
    ada, bob = node.documents.open("parts"), node.documents.open("parts")
    base = ada.set({"title": "A", "owner": "ada"})
    first = ada.patch([{"op": "replace", "path": "/title", "value": "B"}], on=base)
    with pytest.raises(zmesh.Conflict, match="/title") as caught:
        bob.patch([{"op": "replace", "path": "/title", "value": "C"}], on=base)
    assert (caught.value.effect, caught.value.detail) == ("none", first)
    bob.patch([{"op": "replace", "path": "/owner", "value": "bob"}], on=base)
    assert ada.refresh().value == {"title": "B", "owner": "bob"}


def test_concurrent_edits_are_all_applied(cluster: Cluster) -> None:
    """They race both within one copy and between copies."""

    def count(value: dict[str, int]) -> None:
        value["n"] += 1

    async def scenario() -> Any:
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=20) as node:
            copies = [await node.documents.open("counted") for _ in range(3)]
            await asyncio.gather(*(copy.change(count, default={"n": 0}) for copy in copies * 10))
            return (await copies[0].refresh()).value

    assert asyncio.run(scenario()) == {"n": 30}


def test_what_is_not_json_changes_nothing(node: zmesh.Node) -> None:
    """Nor does an edit that fails, or that returns a new value instead of modifying its argument."""
    document = node.documents.open("strict")
    version = document.set({"a": 1})
    for wrong, error in (math.nan, ValueError), (b"bytes", TypeError), (1 << 70, zmesh.Error):
        with pytest.raises(error):
            document.set({"a": wrong})
    with pytest.raises(TypeError, match="modify its argument"):
        document.change(lambda value: {**value, "b": 2})
    with pytest.raises(KeyError):
        document.change(lambda value: value["missing"])
    assert document.change(lambda value: None) == version and document.refresh().value == {"a": 1}
