"""The examples in the docstrings run."""

from __future__ import annotations

import contextlib
import doctest
import inspect
import io
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import Cluster

import zmesh
from zmesh import txn
from zmesh._stream import Stream

SHOWN: list[Any] = [
    zmesh,
    zmesh.txn,
    zmesh.errors,
    zmesh.keys,
    zmesh.Node,
    zmesh.Kv,
    zmesh.Log,
    zmesh.Outbox,
    zmesh.Document,
    zmesh.Documents,
    zmesh.Lease,
    zmesh.Lock,
]
SHOWN += [zmesh.Delivery, zmesh.Revision, zmesh.Raw, zmesh.HandlerError, zmesh.Keys, zmesh.Filter]


def _texts() -> Iterator[tuple[str, str]]:
    for shown in SHOWN:
        yield shown.__name__, shown.__doc__ or ""
        if inspect.isclass(shown):
            for name, member in vars(shown).items():
                if not name.startswith("_") and callable(getattr(member, "__func__", member)):
                    yield f"{shown.__name__}.{name}", getattr(shown, name).__doc__ or ""


@pytest.fixture
def names(cluster: Cluster) -> Iterator[dict[str, Any]]:
    """The names that the examples assume are defined."""
    with contextlib.ExitStack() as stack:
        addresses = list(cluster.addresses)
        for name, labels in (("adder", {"role": "math"}), ("cache", {"role": "cache"})):
            other = stack.enter_context(
                zmesh.Node(name, bind="tcp://127.0.0.1:0", cluster=cluster.name, labels=labels)
            )
            other.on_request("math.sum")(lambda sender, numbers: sum(numbers))
            addresses.append(other.address)
        node = stack.enter_context(zmesh.Node(connect=addresses, cluster=cluster.name))
        yield {
            "addresses": addresses,
            "zmesh": zmesh,
            "txn": txn,
            "time": time,
            "node": node,
            "kv": node.kv,
            "log": node.log,
            "documents": node.documents,
            "plan": node.documents.open("plan"),
            "lock": node.kv.lock("documented"),
            "lease": node.kv.lease().__enter__(),
            "HandlerError": zmesh.HandlerError,
        }


def _prepare(node: zmesh.Node, *, creates: bool) -> None:
    node.kv.set("colour", "green")
    for topic in node.log.topics():
        node.log.delete(topic.name)
    node.log.append_batch("jobs", ["one", "two", "three"])
    if not creates:
        node.log.create("events")
        node.log.configure_subjects("prices")
        node.log.create_group("jobs", "mailers")


def test_every_method_has_an_example() -> None:
    """The exceptions are self-explanatory."""
    without = [name for name, text in _texts() if "." in name and ">>>" not in text]
    assert set(without) == {"zmesh.keys", "Keys.load", "Keys.new", "Keys.save", "Node.close", "Node.counters"}


def test_examples_run(cluster: Cluster, names: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """No example raises an undocumented exception or loops forever."""
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    begin = Stream.__init__
    monkeypatch.setattr(Stream, "__init__", lambda self, timeout: begin(self, timeout or 0.3))
    for text, name in {text: name for name, text in _texts()}.items():  # Aliases share their example.
        if ">>>" not in text:
            continue
        _prepare(names["node"], creates=name.startswith("Log.create"))
        here = text.replace('"tcp://127.0.0.1:7700"', f"{names['addresses']}, cluster={cluster.name!r}")
        known = dict(names)
        names["plan"].set({"title": "Plan A", "tasks": []})
        if name.startswith("Delivery."):
            known["job"] = next(names["log"].join("jobs", "mailers").__enter__())
        for example in doctest.DocTestParser().get_examples(here, name):
            raises = pytest.raises(zmesh.HandlerError) if example.exc_msg else contextlib.nullcontext()
            with raises, contextlib.redirect_stdout(io.StringIO()):
                exec(compile(example.source, f"<{name}>", "single"), known)
