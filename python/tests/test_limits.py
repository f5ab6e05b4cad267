"""A payload beyond a limit in its annotation does not reach the handler."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Final, NamedTuple, NewType, Optional

import annotated_types
import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field, PositiveInt
from typing_extensions import NotRequired, TypedDict

import zmesh

Cents = NewType("Cents", PositiveInt)
Doubled = Annotated[int, AfterValidator(lambda number: number * 2)]
SUBJECTS = (f"limit.{number}" for number in itertools.count())


class Item(pydantic.BaseModel):
    name: str


@dataclass
class Transfer:
    cents: PositiveInt


@dataclass
class Refund:
    cents: int = Field(gt=0)


@dataclass
class Page:
    number: Final[int]
    size: int = Field(default=20, le=100, alias="pageSize")


class Span(NamedTuple):
    days: int = Field(default=1, gt=0)


@pydantic.dataclasses.dataclass
class Checked:
    number: Doubled


class Pair(NamedTuple):
    size: PositiveInt


class Tag(TypedDict):
    name: NotRequired[Annotated[str, Field(pattern="^[a-z]+$")]]


@dataclass(frozen=True)
class Foreign:
    """Like `msgspec.Meta`."""

    gt: int


@dataclass
class Nested:
    amounts: list[Annotated[int, Foreign(0)]]


@pytest.fixture(scope="module")
def shop() -> Iterator[zmesh.Node]:
    with zmesh.Node(bind="tcp://127.0.0.1:0", timeout=30) as node:
        yield node


def serve(node: zmesh.Node, kind: Any, handled: list[Any]) -> str:
    def handler(sender: zmesh.Peer, payload: Any) -> None:
        handled.append(payload)

    handler.__annotations__ = {"payload": kind}
    node.serve(subject := next(SUBJECTS))(handler)
    return subject


@pytest.mark.parametrize(
    ("kind", "within", "beyond"),
    [
        (PositiveInt, 5, -5),
        (PositiveInt, 5, "5"),
        (Cents, 5, 0),
        (Optional[PositiveInt], None, 0),
        (list[PositiveInt], [1], [1, 0]),
        (dict[PositiveInt, str], {1: "a"}, {0: "a"}),
        (Transfer, Transfer(5), Transfer(-5)),
        (Refund, Refund(5), Refund(-5)),
        (Refund, Refund(5), {}),
        (Span, Span(1), Span(0)),
        (Page, Page(1, 2), {"number": 1, "pageSize": 101}),
        (Pair, Pair(1), Pair(0)),
        (Tag, {"name": "a"}, {"name": "A"}),
        (Annotated[list[Item], Field(max_length=1)], [Item(name="a")], [Item(name="a")] * 2),
        (Annotated[list[Transfer], Field(min_length=1)], [Transfer(1)], [Transfer(0)]),
        (Annotated[Optional[str], Field(max_length=1)], None, "ab"),
        (Annotated[bytes, Field(max_length=1)], b"\xff", b"ab"),
        (Annotated[Decimal, Field(decimal_places=1)], Decimal("0.1"), Decimal("0.11")),
        (Annotated[date, annotated_types.Lt(date(2001, 1, 1))], date(2000, 1, 1), date(2002, 1, 1)),
        (Annotated[int, annotated_types.Predicate(bool), "for another tool"], 1, 0),
    ],
)
def test_limit_is_enforced(shop: zmesh.Node, kind: Any, within: object, beyond: object) -> None:
    handled: list[Any] = []
    subject = serve(shop, kind, handled)
    shop.call(subject, within)
    with pytest.raises(zmesh.Error, match="INVALID_PAYLOAD"):
        shop.call(subject, beyond)
    assert handled == [within]


def test_field_as_a_default_value_is_a_limit_and_no_value(shop: zmesh.Node) -> None:
    @shop.serve("positive")
    def positive(sender: zmesh.Peer, number: int = Field(gt=0)) -> dict[str, int]:
        return {"number": number}

    assert shop.call("positive", 1, into=Page) == Page(1, 20)
    with pytest.raises(zmesh.Error, match="INVALID_PAYLOAD"):
        shop.call("positive", -1)


def test_each_validator_runs_once_on_what_it_expects(shop: zmesh.Node) -> None:
    shop.serve("echo")(lambda sender, value: value)
    assert shop.call("echo", [1], into=Annotated[list[Doubled], Field(max_length=1)]) == [2]
    assert shop.call("echo", {"number": 1}, into=Checked).number == 2
    assert shop.call("echo", "abc", into=Annotated[int, BeforeValidator(len)]) == 3


@pytest.mark.parametrize(
    "kind", [Annotated[int, Foreign(0)], Nested, Annotated[date, annotated_types.Timezone(None)]]
)
def test_limit_that_cannot_be_enforced_is_refused_at_registration(shop: zmesh.Node, kind: Any) -> None:
    with pytest.raises(TypeError, match="cannot be enforced"):
        serve(shop, kind, [])
