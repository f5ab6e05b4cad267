"""Python types as payloads, in both directions."""

from __future__ import annotations

import enum
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, Literal, NamedTuple, Optional, TypedDict, Union

import pydantic
import pytest

import zmesh


class Colour(enum.Enum):
    RED = "red"


class Customer(pydantic.BaseModel):
    name: str
    since: date


class Point(NamedTuple):
    x: int
    y: int


class Tag(TypedDict):
    name: str


@dataclass
class Order:
    id: uuid.UUID
    price: Decimal
    at: datetime
    colour: Colour
    customer: Customer
    parts: list[Order] = field(default_factory=list)


NOON = datetime(2026, 1, 2, 12, tzinfo=timezone.utc)
PART = Order(uuid.UUID(int=7), Decimal("0.10"), NOON, Colour.RED, Customer(name="Ada", since=NOON.date()))
ORDER = Order(**{**vars(PART), "parts": [PART]})


@pytest.fixture(scope="module")
def shop() -> Iterator[zmesh.Node]:
    with zmesh.Node(bind="tcp://127.0.0.1:0", timeout=30) as node:
        node.serve("echo")(lambda sender, value: value)

        @node.serve("order")
        def check(sender: zmesh.Peer, order: Order) -> bool:
            return order == ORDER

        yield node


def test_types_are_sent_in_their_usual_json_form(shop: zmesh.Node) -> None:
    assert shop.call("echo", PART) == {
        "id": "00000000-0000-0000-0000-000000000007",
        "price": "0.10",
        "at": "2026-01-02T12:00:00+00:00",
        "colour": "red",
        "customer": {"name": "Ada", "since": "2026-01-02"},
        "parts": [],
    }


def test_handler_gets_the_annotated_type_or_is_not_run(shop: zmesh.Node) -> None:
    assert shop.call("order", ORDER) is True
    with pytest.raises(zmesh.Error, match="parts: 0: price: expected Decimal, not str 'free'") as caught:
        shop.call("order", {**vars(ORDER), "parts": [{**vars(PART), "price": "free"}]})
    assert (caught.value.code, caught.value.effect) == ("INVALID_PAYLOAD", "none")


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, ORDER),
        (Point, Point(1, 2)),
        (Tag, {"name": "a"}),
        (timedelta, timedelta(seconds=1.5)),
        (Optional[date], None),
        (Union[float, int], 1),
        (Literal["a", "b"], "b"),
        (set[Colour], {Colour.RED}),
        (tuple[int, str], (1, "a")),
        (dict[uuid.UUID, tuple[bytes, ...]], {PART.id: (b"\xff",)}),
        (dict[tuple[int, int], bool], {(1, 2): True}),
    ],
)
def test_values_round_trip_with_their_type(shop: zmesh.Node, kind: Any, value: object) -> None:
    reply = shop.call("echo", value, into=kind)
    assert (type(reply), reply) == (type(value), value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (int, True),
        (int, "1"),
        (str, 1),
        (bytes, 5),
        (list[str], "abc"),
        (Literal[1], True),
        (Colour, "blue"),
        (Customer, {"name": "Ada"}),
        (Point, {"x": 1}),
        (Tag, {}),
        (tuple[int, int], [1]),
    ],
)
def test_value_of_another_type_is_refused(shop: zmesh.Node, kind: Any, value: object) -> None:
    with pytest.raises(zmesh.Error, match="does not fit"):
        shop.call("echo", value, into=kind)


def test_value_without_a_representation_is_not_sent(shop: zmesh.Node) -> None:
    endless: list[Any] = []
    endless.append(endless)
    for value in (object(), Order, 1 << 64, "\ud800", endless, {"a": [print]}):
        with pytest.raises(zmesh.Error) as caught:
            shop.call("echo", value)
        assert (caught.value.code, caught.value.effect) == ("INVALID_PAYLOAD", "none")


def test_unusable_handler_is_refused_when_it_is_registered(shop: zmesh.Node) -> None:
    def of_socket(sender: zmesh.Peer, value: zmesh.Node) -> None: ...

    for handler in (of_socket, lambda value: None):
        with pytest.raises(TypeError):
            shop.serve("unusable")(handler)


@pytest.mark.parametrize("wrong", [{"labels": {"shard": 3}}, {"connect": [7700]}, {"timeout": "5"}])
def test_setting_of_the_wrong_type_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(TypeError):
        zmesh.Node(bind="tcp://127.0.0.1:0", **wrong)
