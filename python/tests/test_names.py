"""The names that Rust uses, and those of earlier releases."""

from __future__ import annotations

import dataclasses
import pickle
from typing import Any

import pytest

import zmesh
import zmesh.aio
from zmesh import txn

ENCODINGS = [
    (txn.exists("k"), "0101006b"),
    (txn.compare("k", "version", "<", 2), "0401006b04030200000000000000"),
    (txn.compare("k", "value", "==", "v"), "0501006b010100000076"),
    (txn.set("k", "v", previous=True), "0101000000000000000001006b0100000076"),
    (txn.add("k", -1), "04ffffffffffffffff01006b"),
    (txn.clear_all("k"), "0301006b01006c"),
]
"""As release f80c88e encodes them."""


@pytest.mark.filterwarnings("error")
def test_both_names_mean_the_same(node: zmesh.Node) -> None:
    for api in (zmesh, zmesh.aio):
        assert (api.Member, api.Store, api.Lease.end) == (api.Consumer, api.Kv, api.Lease.revoke)
        assert (api.Delivery.done, api.Delivery.more_time) == (api.Delivery.ack, api.Delivery.extend)
    assert node.kv is node.store
    options = zmesh.GroupOptions(
        ack_timeout=1, session_timeout=2, tries_max=3, pending_max=4, member_pending_max=5, dead_max=6
    )
    assert options == zmesh.GroupOptions(1, 2, 3, 4, 5, 6) == pickle.loads(pickle.dumps(options))
    changes: list[dict[str, Any]] = [{"ack_timeout": 7}, {"record_time": 7}]
    assert [dataclasses.replace(options, **it).ack_timeout for it in changes] == [7, 7]


@pytest.mark.parametrize(("step", "encoding"), ENCODINGS)
def test_data_is_the_released_encoding(step: txn.Condition | txn.Operation, encoding: str) -> None:
    with pytest.deprecated_call():
        assert step.data.hex() == encoding


@pytest.mark.parametrize(
    ("options", "size"), [(zmesh.GroupOptions(1.5, tries=2), 32), (zmesh.TopicOptions(60, compact=50), 45)]
)
def test_options_are_encoded_and_decoded(options: zmesh.GroupOptions | zmesh.TopicOptions, size: int) -> None:
    with pytest.deprecated_call():
        assert len(options.encode()) == size and options.decode(options.encode()) == options
        with pytest.raises(zmesh.Error, match="INVALID_PAYLOAD"):
            options.decode(b"short")


def test_steps_are_built_from_their_data(node: zmesh.Node) -> None:
    node.kv.set_many({f"{node.id}/a": "1", f"{node.id}/b": "2"})
    with pytest.deprecated_call():
        clear = txn.Operation(b"\x03" + txn.range_of(f"{node.id}/"), None)
        exists = txn.Condition(data=txn.exists(f"{node.id}/a").data)
    assert node.kv.transact([clear], when=[exists]).results == [2]
    assert not node.kv.transact([clear], when=[exists])
