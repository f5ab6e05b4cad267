"""Checks the client against the tables in docs/internals/wire.md, so that the two cannot diverge."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path
from typing import Any, Callable

import pytest

from zmesh import TopicOptions, txn
from zmesh._checksum import _TABLE, crc32c
from zmesh._envelope import Envelope, Kind, Lateness, Malformed, decode, read, write
from zmesh._group import GroupOptions
from zmesh._log import Log
from zmesh._service import Answer
from zmesh._store import Store
from zmesh._wire import Fields
from zmesh.errors import CODES, Error

DOCS = Path(__file__).parents[2] / "docs" / "internals"
TEXT = "\n".join(path.read_text("utf-8") for path in sorted(DOCS.glob("wire*.md")))
ALPHA, BETA = 0x1111111111111111, 0x2222222222222222


def table(heading: str) -> list[list[str]]:
    """Returns the rows of the first tables under a heading, without backquotes."""
    section = TEXT.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("|") and not line.startswith("|---")]
    return [[cell.strip().strip("`") for cell in row.strip("|").split("|")] for row in rows]


def vectors() -> dict[str, bytes]:
    """Returns the document's test vectors by name."""
    found = re.findall(r"\n```hex (\S+)\n(.*?)\n```", TEXT, re.DOTALL)
    return {
        name: bytes.fromhex("".join(line.split(";")[0] for line in block.split("\n")))
        for name, block in found
    }


def test_every_vector_is_what_the_client_sends_and_understands() -> None:
    """Each vector round-trips bit for bit."""
    assert len(vectors()) == len(Kind) + 1
    for name, frame in vectors().items():
        (envelope,) = decode(frame)
        assert envelope.encode() == frame, name
        assert envelope.sender in (ALPHA, BETA) and envelope.sent_at == 1000
        if envelope.kind < Kind.REQUEST and envelope.payload:
            assert write(read(envelope.payload)) == envelope.payload


def test_vector_with_headers_is_what_the_client_sends_and_understands() -> None:
    """Header names are sorted, and the encoding is canonical."""
    block = TEXT.split("\n```bytes headers\n")[1].split("\n```")[0]
    frame = bytes.fromhex("".join(line.split(";")[0] for line in block.split("\n")))
    (envelope,) = decode(frame)
    assert (envelope.headers["tenant"], list(envelope.headers)) == ("a", ["tenant", "traceparent"])
    assert envelope.encode() == frame and read(envelope.payload) == [1, 2, 3]
    for headers in ({"Tenant": "a"}, {"a": "b\n"}, {"a b": "c"}):
        with pytest.raises(Malformed):
            list(decode(replace(envelope, headers=headers).encode()))


def test_several_envelopes_share_a_frame() -> None:
    """They are decoded in order, up to the first corrupt one."""
    ping, tick = vectors()["ping"], vectors()["tick"]
    assert [envelope.kind for envelope in decode(ping + tick)] == [Kind.PING, Kind.TICK]
    kinds = []
    with pytest.raises(Malformed):
        for envelope in decode(ping + tick[:-1]):
            kinds.append(envelope.kind)
    assert kinds == [Kind.PING]


def test_damaged_frames_are_refused() -> None:
    """Covers truncation at every position, and every single-bit flip."""
    frame = vectors()["request"]
    broken = [frame[:end] for end in range(len(frame))]
    broken += [
        (int.from_bytes(frame, "big") ^ 1 << bit).to_bytes(len(frame), "big") for bit in range(8 * len(frame))
    ]
    for one in broken:
        with pytest.raises(Malformed):
            list(decode(one))


def test_fields_that_a_kind_does_not_have_are_refused() -> None:
    """A correct checksum alone does not make an envelope valid."""
    for wrong in (
        Envelope(Kind.PING, ALPHA, request=1),
        Envelope(Kind.REQUEST, ALPHA, subject="a"),
        Envelope(Kind.TICK, ALPHA, subject="a..b"),
        Envelope(Kind.TICK, ALPHA, subject="a.*"),
        Envelope(Kind.REPLY, ALPHA, request=1, time_left=1),
        Envelope(Kind.GOODBYE, ALPHA, payload=b"x"),
        Envelope(Kind.PING, 0),
    ):
        with pytest.raises(Malformed):
            list(decode(wrong.encode()))


def test_codes_are_those_of_the_document() -> None:
    """Compares the number, name, effect and retryability."""
    rows = [row[:4] for row in table("Error codes")[1:]]
    known = [
        [str(code.number), name, code.effect, "yes" if code.retry else "no"] for name, code in CODES.items()
    ]
    assert rows == known


def test_checksum_of_long_data_is_that_of_its_bytes() -> None:
    """The folded and the bytewise algorithm agree at every length around a block boundary."""

    def plainly(data: bytes) -> int:
        crc = 0xFFFFFFFF
        for byte in data:
            crc = _TABLE[(crc ^ byte) & 0xFF] ^ crc >> 8
        return crc ^ 0xFFFFFFFF

    assert crc32c(b"123456789") == 0xE3069283
    data = bytes(byte * byte % 251 for byte in range(10_000))
    for length in (0, 1, 4095, 4096, 4097, 6143, 6144, 6145, 10_000):
        assert crc32c(data[:length]) == plainly(data[:length]), length


def test_lateness_is_what_exceeds_the_least_delay() -> None:
    """The clocks are unsynchronized, and the sender's clock wraps."""
    lateness, behind = Lateness(), (1 << 32) - 500
    sent = [(behind + milliseconds) & 0xFFFFFFFF for milliseconds in (0, 1000, 2000, 130_000)]
    assert lateness.of(sent[0], 10.0) == 0
    assert lateness.of(sent[1], 11.7) == 700
    assert lateness.of(sent[2], 11.9) == 0
    assert lateness.of(sent[3], 140.0) == 100


class _Recorder:
    """A mock service that records its requests."""

    def __init__(self, answer: str) -> None:
        self.asked: list[str] = []
        self._answer = bytes.fromhex(answer)

    async def ask(self, data: bytes, deadline: float, *, how: str = "", cluster: str | None = None) -> Answer:
        self.asked.append(data.hex())
        return Answer(Fields(self._answer), "")

    command = query = ask

    def level(self) -> int:
        return 4


class _Node:
    """A minimal mock node, sufficient for encoding."""

    def _deadline(self, timeout: float | None) -> float:
        return 0.0


def _sent(kind: Any, answer: str, call: Callable[[Any], Awaitable[Any]]) -> str:
    """Returns the bytes that a method sends, ignoring how it handles the response."""
    service = _Recorder(answer)
    client = kind(_Node())
    client._service = service if kind is Store else lambda group: service

    async def groups(deadline: float) -> int:
        return 1

    client._groups = groups
    asyncio.run(call(client))  # type: ignore[arg-type]
    return service.asked[0]


def test_commands_of_the_store_have_the_bytes_of_the_document() -> None:
    """Checks every row that this client can send."""
    rows = {row[0]: row[2] for row in table("Commands of the store")}
    done, outcome = "000700000000000000", "07070000000000000000010600"

    def transaction(**parts: Any) -> str:
        return _sent(Store, outcome, lambda store: store.transact(parts.pop("do", []), **parts))

    assert _sent(Store, done, lambda store: store.set("k", "v")) == rows["SET"]
    assert transaction() == rows["TRANSACTION"]
    assert transaction(when=[txn.exists("k")]) == rows["condition: the key exists"]
    assert transaction(when=[txn.absent("k")]) == rows["condition: the key is absent"]
    greater = txn.compare("k", "version", ">", 7)
    assert transaction(when=[greater]) == rows["condition: a number of the key"]
    assert transaction(when=[txn.compare("k", "value", "==", "v")]) == rows["condition: the value"]
    assert transaction(do=[txn.clear("k")]) == rows["operation CLEAR"]
    assert transaction(do=[txn.clear_all("k")]) == rows["operation CLEAR of a range"]
    assert transaction(do=[txn.add("k", -1)]) == rows["operation ADD"]
    assert transaction(do=[txn.get("k")]) == rows["operation GET"]


def test_expiry_and_logical_queries_have_the_bytes_of_the_document() -> None:
    """The TTL in the annotated answer is read on the store's clock."""
    rows = {row[0]: row[2] for row in table("Edits of the store") + table("Logical queries of the store")}
    outcome = "07070000000000000000010400"
    assert _sent(Store, outcome, lambda store: store.expire("k", 1)) == rows["step EXPIRE: after a TTL"]
    assert _sent(Store, outcome, lambda store: store.persist("k")) == rows["step EXPIRE: never"]

    async def read(store: Store) -> None:
        entry = await store.entry("k")
        assert entry and (entry.value, entry.ttl, entry.expires_at) == (b"v", 2, 3)

    assert _sent(Store, rows["answer: annotated"], read) == rows["query LOGICAL"]


def test_member_of_an_earlier_release_gets_the_plain_query() -> None:
    """It refuses the logical query as unknown."""

    class Earlier(_Recorder):
        async def query(
            self, data: bytes, deadline: float, *, how: str = "", cluster: str | None = None
        ) -> Answer:
            return Answer(Fields(b"\x03\x03"), "") if data[0] == 12 else await self.ask(data, deadline)

    store: Any = Store(_Node())  # type: ignore[arg-type]
    store._service = Earlier("020700000000000000")
    assert asyncio.run(store.get("k")) is None
    assert store._service.asked == ["0200000000000000006b"]


def test_failures_of_the_store_have_the_codes_of_the_document() -> None:
    """A mirror refuses with the numbers of other failures, which must not be mistaken for those."""

    def error(kind: Any, answer: str) -> Error:
        with pytest.raises(Error) as caught:
            _sent(
                kind,
                answer,
                lambda client: client.set("k", "v") if kind is Store else client.append("t", "v"),
            )
        return caught.value

    for failure, code, _ in table("Failures of the store")[1:]:
        assert error(Store, f"0a00{int(failure):02x}{0:016x}").code == code
    assert "leases" in error(Store, f"0a0004{0:016x}").next_step
    for refused in error(Store, f"0aff03{0:016x}"), error(Log, "ff070100000000000000"):
        assert (type(refused), refused.code) == (Error, "REFUSED") and "mirror" in str(refused)


def test_commands_of_the_log_have_the_bytes_of_the_document() -> None:
    """Checks every row that this client can send."""
    rows = {row[0]: row[1:] for row in table("Commands of the log")}
    options = TopicOptions(max_age=3600, max_records=10)

    def sent(call: Callable[[Any], Awaitable[Any]], answer: str = "00") -> str:
        return _sent(Log, answer, call)

    assert sent(lambda log: log.create("t", options)) == rows["create"][1]
    assert sent(lambda log: log.configure("t", options)) == rows["configure"][1]
    assert sent(lambda log: log.delete("t")) == rows["delete"][1]
    assert sent(lambda log: log.trim("t", 9)) == rows["trim"][1]
    assert sent(lambda log: log.set_cursor("t", "c", 9, expect=7)) == rows["set a cursor"][1]
    assert sent(lambda log: log.clear_cursor("t", "c")) == rows["clear a cursor"][1]
    appended = "01020000000000000009000000000000000a00000000000000"
    append = sent(lambda log: log.append("t", "vx", key="k", expect=9), appended)
    assert append[:24] + append[40:] == rows["append"][1][:24] + rows["append"][1][40:], "ignoring the time"


def test_commands_of_consumer_groups_have_the_bytes_of_the_document() -> None:
    """They are nested in log commands, after the topic name."""
    rows = {row[0]: row[2] for row in table("Groups of consumers")}
    options = GroupOptions(tries=5)

    def sent(call: Callable[[Any], Awaitable[Any]]) -> str:
        return _sent(Log, "0800", call).replace("090174", "", 1)

    assert sent(lambda log: log.create_group("t", "g", options, start=3)) == rows["create a group"]
    assert sent(lambda log: log.delete_group("t", "g")) == rows["delete a group"]
    assert sent(lambda log: log.retry_dead_letters("t", "g", [3])) == rows["try dead letters again"]
    assert sent(lambda log: log.drop_dead_letters("t", "g", [3])) == rows["give dead letters up"]
