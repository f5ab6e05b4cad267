"""A value arrives as it left: each kind of value, from each language and port to each other, and back.

Between Python programs, the oracle is Python's own `repr`. For every other pair it is the text in `SAMPLES`,
as `json` reads it here and `serde_json` in tests/python/value_peer.rs.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import queue
import random
import subprocess
import urllib.error
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import pydantic
import pytest
from conftest import BINARY, wait_until
from value_parties import PARTIES, TIMEOUT, Http, Party, Python, in_background, read_line

import zmesh
from zmesh import txn


class Sample(NamedTuple):
    kind: str
    """The variant of `Sample` in the Rust party, which decides its Rust type."""
    value: Any
    text: Any
    """What every other language and port sees."""


ID = "67e55044-10b1-426f-9247-bb680e5fe0c8"
HOST = IPv4Address("10.0.0.7")
OSLO = ZoneInfo("Europe/Oslo")
ORIGIN, ORIGIN_TEXT = {"id": UUID(ID), "host": HOST}, {"id": ID, "host": "10.0.0.7"}
SCALARS = [
    Sample("uuid", UUID(ID), ID),
    Sample("address", HOST, "10.0.0.7"),
    Sample("address", IPv6Address("10:20:30::1"), "10:20:30::1"),
    Sample("text", IPv4Network("10.0.0.0/8"), "10.0.0.0/8"),
    Sample("text", IPv6Network("2001:db8::/32"), "2001:db8::/32"),
    Sample("text", Decimal("4"), "4"),
    Sample("text", Decimal("-0.10"), "-0.10"),
    Sample("text", Decimal("1E+30"), "1E+30"),
    Sample("text", date(2030, 1, 31), "2030-01-31"),
    Sample("text", time(10, 20, 30), "10:20:30"),
    Sample("text", time(10, 20, 30, 400, timezone.utc), "10:20:30.000400+00:00"),
    Sample("text", datetime(2030, 1, 31, 12), "2030-01-31T12:00:00"),
    Sample("text", datetime(2030, 1, 31, 12, tzinfo=timezone.utc), "2030-01-31T12:00:00+00:00"),
    Sample("text", datetime(2030, 1, 31, 12, tzinfo=OSLO), "2030-01-31T12:00:00+01:00"),
    Sample("text", timedelta(days=1, minutes=30), "PT24H30M"),
    Sample("text", timedelta(seconds=-1.5), "-PT1.5S"),
]
PLAIN: list[Any] = [
    None,
    True,
    2**64 - 1,
    -(2**63),
    0.1,
    "Köln",
    "4",
    ID,
    "2030-01-31",
    "12:00:00[UTC]",
    {"a": []},
]
SAMPLES = [
    *SCALARS,
    Sample("json", PLAIN, PLAIN),
    Sample("json", {it.value: [it.value] for it in SCALARS}, {it.text: [it.text] for it in SCALARS}),
    Sample("keys", {UUID(ID): HOST}, {ID: "10.0.0.7"}),
    Sample("socket", "[::1]:7700", "[::1]:7700"),
    Sample("tagged", {"type": "Login", **ORIGIN}, {"type": "Login", **ORIGIN_TEXT}),
    Sample("untagged", HOST, "10.0.0.7"),
    Sample("flattened", ORIGIN, ORIGIN_TEXT),
    Sample("wide", 2**63, 2**63),
]
VALUES = [{it.kind: it.value} for it in SAMPLES]
TEXTS = [{it.kind: it.text} for it in SAMPLES]

CELLS = [
    *itertools.product(["call"], PARTIES, ["python", "rust", "nats", "zeromq"]),
    *itertools.product(["publish"], PARTIES, PARTIES),
    *itertools.product(["enqueue"], ["python", "rust", "cli", "http"], ["python", "rust", "cli"]),
]
"""The command line and HTTP serve no calls. NATS and ZeroMQ have no jobs, and HTTP stores no results."""


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The addresses of a member that has all ports."""
    ports = [word for port in ("--http", "--nats", "--zmq") for word in (port, "127.0.0.1:0")]
    member = ["--id", "n1", "--data-dir", str(tmp_path_factory.mktemp("values")), "--log-groups", "1"]
    command = [BINARY, "serve", "--json", "--bind", "tcp://127.0.0.1:0", *member, *ports]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield read_line(process)
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def python(addresses: dict[str, str]) -> Iterator[zmesh.Node]:
    """A node beside a Python program that echoes the calls and jobs named `echo`."""
    with contextlib.ExitStack() as stack:
        server, client = Python(addresses, stack).node, Python(addresses, stack).node
        server.serve("echo")(lambda sender, value: value)
        stack.enter_context(server.worker(zmesh.handler("echo")(lambda job, value: value)))
        wait_until(lambda: is_served(client, "echo"))
        yield client


def is_served(caller: Party | zmesh.Node, subject: str) -> bool:
    try:
        caller.call(subject, [])
    except (urllib.error.HTTPError, zmesh.Error):
        return False
    return True


def published(sender: Party, receiver: Party, subject: str, value: Any) -> Any:
    """Repeats the publication, because not every client can tell when it has subscribed."""
    received = in_background(receiver.subscribe(subject))
    for _ in range(TIMEOUT * 5):
        sender.publish(subject, value)
        with contextlib.suppress(queue.Empty):
            return received.get(timeout=0.2)
    pytest.fail("the publication has not arrived")


@pytest.mark.parametrize(("way", "sender", "receiver"), CELLS)
def test_value_arrives_as_it_left(addresses: dict[str, str], way: str, sender: str, receiver: str) -> None:
    sent = VALUES if sender == "python" else TEXTS
    with contextlib.ExitStack() as stack:
        target = PARTIES[receiver](addresses, stack)
        if way != "publish":
            target.serve()
        if way == "call":
            wait_until(lambda: is_served(Http(addresses, stack), receiver))
        source = PARTIES[sender](addresses, stack)
        if way == "publish":
            arrived = published(source, target, f"from.{sender}.to.{receiver}", sent)
        elif way == "enqueue":
            arrived = source.enqueue(receiver, sent)
        else:
            arrived = source.call(receiver, sent)
    if sender == receiver == "python":
        assert repr(arrived) == repr(VALUES)
    else:
        assert json.dumps(arrived, sort_keys=True) == json.dumps(TEXTS, sort_keys=True)


@pytest.mark.parametrize("sample", SCALARS, ids=lambda it: it.text)
def test_annotation_converts_between_a_value_and_its_text(python: zmesh.Node, sample: Sample) -> None:
    kind = type(sample.value)
    converted = python.call("echo", sample.text, into=kind)
    assert (type(converted), converted) == (kind, sample.value)
    assert repr(python.call("echo", sample.value, into=kind)) == repr(sample.value)
    assert python.call("echo", sample.value, into=str) == sample.text


def generated(seed: int) -> list[Any]:
    """Returns a value of each type."""
    draw = random.Random(seed)
    bits = draw.getrandbits
    naive = datetime.min + draw.random() * (datetime.max - datetime.min)
    offset = timezone(timedelta(seconds=draw.randrange(-86_399, 86_400)))
    zone = ZoneInfo(draw.choice(["America/St_Johns", "Etc/GMT+5", "Europe/Oslo", "UTC"]))
    return [
        Decimal(f"{draw.randrange(-(10**40), 10**40)}E{draw.randrange(-60, 20)}"),
        UUID(int=bits(128)),
        IPv4Address(bits(32)),
        IPv6Address(bits(draw.randrange(1, 129)) & bits(128)),
        IPv4Network((bits(32), draw.randrange(33)), strict=False),
        IPv6Network((bits(128), draw.randrange(129)), strict=False),
        naive.date(),
        *(it.replace(tzinfo=tzinfo) for it in (naive, naive.time()) for tzinfo in (None, offset, zone)),
        timedelta(microseconds=draw.choice([-1, 1]) * bits(draw.randrange(1, 66))),
    ]


EDGES = [
    *map(Decimal, ["NaN", "-sNaN7", "-Infinity", "-0", "0E-9"]),
    *(timedelta.min, timedelta.max, timedelta(0), timedelta(seconds=10), date.min, time.max),
    *(it.replace(tzinfo=OSLO) for it in (datetime.min, datetime.max)),
    *(datetime(2030, 10, 27, 2, 30, tzinfo=OSLO, fold=fold) for fold in (0, 1)),  # The hour is repeated.
    *(datetime(2030, 3, 31, 2, 30, tzinfo=OSLO, fold=fold) for fold in (0, 1)),  # The hour is skipped.
    *map(IPv6Address, ["::", "::ffff:10.0.0.7", "fe80::1%eth0", "10:20:30:40:50:60:70:80"]),
]


@pytest.mark.parametrize("extra", [None, b"\xff"], ids=["json", "message-pack"])
def test_generated_values_keep_their_type(python: zmesh.Node, extra: object) -> None:
    """Bytes make a job MessagePack."""
    values = [*EDGES, *itertools.chain.from_iterable(map(generated, range(200))), extra]
    expected = list(map(repr, values))
    assert list(map(repr, python.call("echo", values))) == expected
    assert list(map(repr, python.queue("echo").enqueue(values).result(TIMEOUT))) == expected


@dataclass
class Parcel:
    content: Any


class Crate(pydantic.BaseModel):
    content: Any


@pytest.mark.parametrize("record", [Parcel, Crate])
def test_fields_of_a_record_keep_their_type(python: zmesh.Node, record: Any) -> None:
    assert repr(python.call("echo", record(content=VALUES))) == repr({"content": VALUES})
    assert repr(python.call("echo", record(content=VALUES), into=record)) == repr(record(content=VALUES))


def test_every_other_way_between_python_programs_keeps_the_type(
    addresses: dict[str, str], python: zmesh.Node
) -> None:
    arrived: queue.Queue[Any] = queue.Queue()

    def repeat(sender: zmesh.Peer, value: Any) -> Iterator[Any]:
        yield value

    with contextlib.ExitStack() as stack:
        other = Python(addresses, stack).node
        other.on_tick("tick")(lambda sender, value: arrived.put(value))
        other.on_request("request")(lambda sender, value: value)
        other.serve("repeat")(repeat)
        stack.enter_context(other.worker(zmesh.handler("ways")(lambda job, value: arrived.put(value))))
        wait_until(lambda: is_served(python, "request"))

        ways = {
            "request": python.request(other.id, "request", VALUES),
            "stream": next(python.stream("repeat", VALUES)),
            "status": python.queue("later").enqueue(VALUES, after=3_600).status().payload,
        }
        python.tick(other.id, "tick", VALUES)
        ways["tick"] = arrived.get(timeout=TIMEOUT)
        python.log.append("ways", zmesh.encode_job(VALUES))
        ways["topic"] = arrived.get(timeout=TIMEOUT)
        python.kv.transact([txn.append("ways", zmesh.encode_job(VALUES))])
        ways["transaction"] = arrived.get(timeout=TIMEOUT)
        python.queue("ways").periodic("often", VALUES, every=1)
        ways["periodic"] = arrived.get(timeout=TIMEOUT)
    assert {way: repr(value) for way, value in ways.items()} == dict.fromkeys(ways, repr(VALUES))


def test_stored_job_is_plain_json_for_any_reader() -> None:
    assert json.loads(zmesh.encode_job(VALUES)) == TEXTS


def test_message_pack_is_plain_text_for_any_reader() -> None:
    """Only a zone is visible."""
    packed = zmesh.encode_job([b"", [it.value for it in SCALARS]]).removeprefix(b"\xc1")
    texts = [it.text + "[Europe/Oslo]" * (getattr(it.value, "tzinfo", None) is OSLO) for it in SCALARS]
    assert msgpack.unpackb(packed) == [b"", texts]
