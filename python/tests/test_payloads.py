"""Python types as payloads, in both directions."""

from __future__ import annotations

import enum
import ipaddress
import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, Optional, TypedDict, TypeVar, Union

import numpy
import pydantic
import pytest
from typing_extensions import assert_type

import zmesh

T = TypeVar("T")


class Colour(enum.Enum):
    RED = "red"


class Size(enum.Enum):
    PAIR = (1, 2)
    HALF = Decimal("0.5")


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


@dataclass
class Created:
    id: int


@dataclass
class Deleted:
    id: int


@dataclass
class Refunded:
    id: int
    amount: int = 0


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class Days(Page[date], Generic[T]):
    first: T


@dataclass
class Counter:
    count: int = field(init=False, default=0)


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr
    keys: list[pydantic.SecretBytes] = []


class Renamed(pydantic.BaseModel):
    sent: int = pydantic.Field(default=0, serialization_alias="Sent")
    read: int = pydantic.Field(default=0, validation_alias="Read")
    deep: int = pydantic.Field(default=0, validation_alias=pydantic.AliasPath("a", "b"))


@pydantic.dataclasses.dataclass
class Aliased:
    n: int = pydantic.Field(default=0, alias="N")


class Tree(pydantic.BaseModel):
    size: int = pydantic.Field(default=0, serialization_alias="Size")
    parts: Optional[list["Tree"]] = None  # noqa: UP037, UP045


class Square(pydantic.BaseModel, extra="forbid"):
    side: int

    @pydantic.computed_field
    def area(self) -> int:
        return self.side**2


class Strict(pydantic.BaseModel, strict=True):
    at: datetime
    id: uuid.UUID
    data: bytes
    counts: tuple[int, ...]


class Box(pydantic.BaseModel, Generic[T]):
    item: T


class StrictBox(Box[T], Generic[T], strict=True):
    pass


class Frozen(pydantic.BaseModel, frozen=True):
    day: date


class Custom(pydantic.BaseModel):
    data: bytes
    day: Annotated[
        date,
        pydantic.BeforeValidator(lambda text: date.fromisoformat(text.replace("/", "-"))),
        pydantic.PlainSerializer(lambda day: f"{day:%Y/%m/%d}", when_used="json"),
    ]


NOON = datetime(2026, 1, 2, 12, tzinfo=timezone.utc)
PART = Order(uuid.UUID(int=7), Decimal("0.10"), NOON, Colour.RED, Customer(name="Ada", since=NOON.date()))
ORDER = Order(**{**vars(PART), "parts": [PART]})
DAY = NOON.date()
LOGIN = Login.model_validate({"password": "hunter2", "keys": [b"\xff"]})
RENAMED = Renamed.model_validate({"sent": 1, "Read": 2, "a": {"b": 3}})
STRICT = Strict(at=NOON, id=PART.id, data=b"\x89PNG", counts=(1,))


@pytest.fixture(scope="module")
def shop() -> Iterator[zmesh.Node]:
    with zmesh.Node(bind="tcp://127.0.0.1:0", timeout=30) as node:
        node.serve("echo")(lambda sender, value: value)

        @node.serve("order")
        def check(sender: zmesh.Peer, order: Order) -> bool:
            return order == ORDER

        yield node


def test_record_without_an_annotation_is_a_map(shop: zmesh.Node) -> None:
    assert shop.call("echo", PART) == {
        "id": PART.id,
        "price": Decimal("0.10"),
        "at": NOON,
        "colour": "red",
        "customer": {"name": "Ada", "since": DAY},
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
        (Union[Created, Refunded], Refunded(1, 50)),
        (Union[Refunded, Created], Created(1)),
        (Union[list[Created], list[Refunded]], [Refunded(1, 50)]),
        (Union[Page[Created], Page[Refunded]], Page([Refunded(1)])),
        (Union[datetime, date], DAY),
        (Union[date, datetime], NOON),
        (Union[date, str], "2026-01-02"),
        (Union[str, date], DAY),
        (Union[float, timedelta], timedelta(seconds=1)),
        (Union[set[str], set[date]], {DAY, date.min, date.max}),
        (Union[Page[str], Page[Decimal]], Page([Decimal(4)])),
        (Page[Created], Page([Created(1)])),
        (Days[Colour], Days([DAY], Colour.RED)),
        (Literal[Colour.RED], Colour.RED),
        (Size, Size.PAIR),
        (Size, Size.HALF),
        (Annotated[date, "day"], DAY),
        (list[Annotated[date, ["unhashable"]]], [DAY]),
        (Aliased, Aliased(**{"N": 1})),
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
        (datetime, DAY),
        (date, NOON),
        (float, Decimal("0.1")),
        (timedelta, "P1M"),
        (float, 2**53 + 1),
        (Size, [1, 3]),
        (Page[Created], Page(["a"])),
        (Union[Created, Deleted], Deleted(1)),
        (Box[Union[Created, Deleted]], {"item": {"id": 1}}),
        (Strict, {**dict(STRICT), "counts": ["1"]}),
        (Square, {"side": 1, "colour": "red"}),
    ],
)
def test_value_of_another_type_is_refused(shop: zmesh.Node, kind: Any, value: object) -> None:
    with pytest.raises(zmesh.Error, match="does not fit"):
        shop.call("echo", value, into=kind)


@pytest.mark.parametrize(
    "model",
    [
        LOGIN,
        RENAMED,
        STRICT,
        Tree(parts=[Tree(size=1)]),
        Square(side=2),
        Custom.model_validate({"data": b"\xff", "day": "2026/01/02"}),
        pydantic.RootModel[list[bytes]]([b"\xff"]),
        pydantic.RootModel[list[Renamed]]([RENAMED]),
        Box[list[Login]](item=[LOGIN]),
        Box[dict[str, Optional[Renamed]]](item={"a": RENAMED}),
        Box[Union[Square, Renamed]](item=RENAMED),
        Box[Page[Renamed]](item=Page([RENAMED])),
        Box[Union[datetime, date]](item=DAY),
        Box[tuple[bytes, Path, Size]](item=(b"\xff", Path("a"), Size.PAIR)),
        Box[Literal[Colour.RED]](item=Colour.RED),
        Box[Any](item={1: float("inf")}),
        Box[Strict](item=STRICT),
        Box[Any](item=[Decimal(4), {PART.id: NOON}, b"", timedelta(days=400)]),
        Box[Union[str, Decimal]](item=Decimal(4)),
        Box[frozenset[Frozen]](item=frozenset([Frozen(day=DAY)])),
        StrictBox[tuple[timedelta, bytes]](item=(timedelta(days=1), b"\xff")),
        StrictBox[Path](item=Path("a")),
        StrictBox[Created](item=Created(1)),
        StrictBox[pydantic.SecretStr](item=LOGIN.password),
    ],
    ids=lambda model: type(model).__name__,
)
def test_model_arrives_unchanged(shop: zmesh.Node, model: pydantic.BaseModel) -> None:
    assert shop.call("echo", model, into=type(model)) == model


@pytest.mark.parametrize("model", [RENAMED, Box[Union[Refunded, Created]](item=Created(1))])
def test_pydantic_alone_would_change_a_model_silently(shop: zmesh.Node, model: pydantic.BaseModel) -> None:
    """The reason why a payload is restored before pydantic validates it."""
    assert model.model_validate(shop.call("echo", model)) != model
    assert shop.call("echo", model, into=type(model)) == model


def test_model_keeps_its_own_serialized_form(shop: zmesh.Node) -> None:
    custom = Custom.model_validate({"data": b"\xff", "day": "2026-01-02"})
    assert shop.call("echo", [Box[Custom](item=custom), Square(side=2), RENAMED]) == [
        {"item": {"data": b"\xff", "day": "2026/01/02"}},
        {"side": 2, "area": 4},
        {"Sent": 1, "read": 2, "deep": 3},
    ]
    assert shop.call("echo", {"data": "a", "day": "2026-01-02"}, into=Custom).day == DAY
    assert shop.call("echo", {"data": "a", "day": DAY}, into=Custom).day == DAY


def test_other_languages_get_the_text_of_a_model() -> None:
    model = Box[Any](item=[NOON, timedelta(days=1), Decimal("0.10")])
    assert json.loads(zmesh.encode_job(model)) == model.model_dump(mode="json")


def test_set_in_a_model_keeps_the_type_of_its_items(shop: zmesh.Node) -> None:
    ids = {uuid.uuid4() for _ in range(20)}
    assert set(shop.call("echo", Box[set[uuid.UUID]](item=ids))["item"]) == ids


def test_text_field_of_a_model_takes_a_typed_value(shop: zmesh.Node) -> None:
    assert shop.call("echo", {"item": PART.id}, into=StrictBox[str]).item == str(PART.id)


def test_duration_is_read_as_other_languages_send_it(shop: zmesh.Node) -> None:
    for sent in (1.5, "PT1.500000000S", {"secs": 1, "nanos": 500_000_000}):
        assert shop.call("echo", sent, into=timedelta) == timedelta(seconds=1.5)


def test_keys_that_would_collapse_are_refused(shop: zmesh.Node) -> None:
    with pytest.raises(zmesh.Error, match="two keys of a map are equal"):
        shop.call("echo", {Colour.RED: 1, "red": 2})


def test_model_prefers_its_input_names(shop: zmesh.Node) -> None:
    payload = {"Sent": 9, "sent": 1, "read": 9, "Read": 2, "deep": 9, "a": {"b": 3}}
    assert shop.call("echo", payload, into=Renamed) == RENAMED


def test_field_outside_the_constructor_arrives(shop: zmesh.Node) -> None:
    counter = Counter()
    counter.count = 3
    assert shop.call("echo", counter, into=Counter) == counter


def test_uuid_is_read_from_its_16_bytes(shop: zmesh.Node) -> None:
    assert shop.call("echo", PART.id.bytes, into=uuid.UUID) == PART.id
    assert shop.call("echo", {**dict(STRICT), "id": PART.id.bytes}, into=Strict) == STRICT


def test_value_without_a_representation_is_not_sent(shop: zmesh.Node) -> None:
    endless: list[Any] = []
    endless.append(endless)
    for value in (
        object(),
        Order,
        1 << 64,
        "\ud800",
        endless,
        Path("a"),
        ipaddress.ip_interface("10.0.0.7/8"),
        ipaddress.ip_interface("10.0.0.0/8"),
        numpy.arange(2),
        numpy.timedelta64(5, "ns"),
        {"a": [print]},
    ):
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


class Address(pydantic.BaseModel):
    city: str = ""
    street: str = ""


class Patch(pydantic.BaseModel):
    name: Optional[str] = None  # noqa: UP045
    note: Optional[str] = None  # noqa: UP045
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    address: Address = Address()


def test_handler_knows_which_fields_were_set(shop: zmesh.Node) -> None:
    """The other fields still have the caller's defaults, and receivers without the model get them too."""

    @shop.serve("patch")
    def update(sender: zmesh.Peer, patch: Patch) -> Any:
        return [patch.model_dump(exclude_unset=True), patch.id, dict(sender.headers)]

    patch = Patch(note=None, address=Address(city="Oslo"))
    expected = [{"note": None, "address": {"city": "Oslo"}}, patch.id, {}]
    assert shop.call("patch", patch) == shop.request(shop.id, "patch", patch) == expected
    assert shop.call("echo", patch) == patch.model_dump()


def test_numbers_of_numpy_are_payloads(shop: zmesh.Node) -> None:
    values = [numpy.int64(1), numpy.uint8(2), numpy.float32(0.5), numpy.bool_(True)]
    assert repr(shop.call("echo", values)) == "[1, 2, 0.5, True]"


def test_type_checkers_know_the_type_of_a_reply(shop: zmesh.Node) -> None:
    """mypy checks this file."""
    assert assert_type(shop.call("echo", into=Optional[Point]), Optional[Point]) is None
    with shop.stream("echo", [1, 2], into=Point) as replies:
        assert assert_type(next(replies), Point) == (1, 2)
