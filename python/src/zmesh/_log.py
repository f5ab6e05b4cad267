"""`zmesh.aio.Log`: topics, records, cursors."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Union

from ._checksum import crc32c
from ._group import GROUP_DEFAULTS, GroupOptions, Member, grouped
from ._service import Answer, Service
from ._stream import Stream
from ._wire import Fields, Text, encoded, name, number, sized
from .errors import Error, Gone, error_of

if TYPE_CHECKING:
    from ._node import Node

_REFUSALS = {
    1: ("INVALID_PAYLOAD", "malformed log command or query"),
    2: ("INVALID_PAYLOAD", "a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens"),
    3: ("INVALID_PAYLOAD", "a topic option is out of range"),
    4: ("INVALID_PAYLOAD", "a batch must have 1 to 65536 records"),
    5: ("PAYLOAD_TOO_LARGE", "records in this topic are limited to {} bytes"),
    6: ("TOPIC_UNKNOWN", "there is no such topic"),
    7: ("TOPIC_EXISTS", "the topic exists with different options"),
    8: ("LOG_LIMIT", "the limit of {} topics in this Raft group is reached"),
    9: ("OFFSET_MISMATCH", "the next offset is {}, not the expected offset"),
    10: ("OFFSET_TOO_OLD", "the oldest retained offset is {}"),
    11: ("CURSOR_MISMATCH", "the cursor is at {}, not at the expected offset"),
    12: ("CURSOR_MISMATCH", "the expected cursor does not exist"),
    13: ("LOG_LIMIT", "the limit of {} cursors is reached"),
    14: ("LOG_BEHIND", "the replica is catching up"),
    15: ("CORRUPT", "the replica cannot read its WAL"),
    16: ("LOG_LIMIT", "the limit of {} consumer groups is reached"),
    17: ("INVALID_PAYLOAD", "records in a compacted topic must have a key"),
    18: ("INVALID_PAYLOAD", "the step does not match the topic's compaction round"),
    19: ("TOPIC_REMADE", "the topic was deleted and recreated"),
}
_MIRRORED = (7, 1)
"""The reason and detail of the refusal by a mirror."""
_PAGE_BYTES = 1 << 20

Item = Union[Text, "tuple[Text, Text]"]
"""A record to append: a value, or a (key, value) pair."""


@dataclass(frozen=True)
class Record:
    """A record of a topic."""

    offset: int
    key: str | None
    value: bytes
    timestamp: float
    """The append time in seconds since the Unix epoch, according to the producer's clock."""

    @property
    def text(self) -> str:
        """The value as text."""
        return self.value.decode()


@dataclass(frozen=True)
class TopicOptions:
    """Retention and compaction options of a topic. None means unlimited."""

    max_age: float | None = None
    """Maximum age of a record, in seconds."""
    max_bytes: int | None = None
    max_records: int | None = None
    record_bytes: int = 1 << 20
    """Maximum combined size of a record's key and value, in bytes."""
    compact: int | None = None
    """Enables compaction, which keeps each key's last record: percentage of new records that starts it."""
    compact_after: float = 0
    """Seconds for which a record is exempt from compaction."""
    keep_tombstones: float = 86_400
    """Seconds to retain tombstones: records whose empty value marks their key as deleted."""

    def encode(self) -> bytes:
        """Encodes the options in the 45-byte wire format."""
        limits = [int(self.max_age or 0), self.max_bytes or 0, self.max_records or 0]
        head = b"".join(map(number, limits)) + number(self.record_bytes, 4)
        if self.compact is None:
            return head + bytes(17)
        return (
            head
            + number(self.compact, 1)
            + number(int(self.compact_after))
            + number(int(self.keep_tombstones))
        )

    @classmethod
    def decode(cls, fields: Fields) -> TopicOptions:
        """Decodes the options from a response."""
        age, size, records = fields.number() or None, fields.number() or None, fields.number() or None
        record_bytes, compact = fields.number(4), fields.number(1)
        after, tombstones = fields.number(), fields.number()
        if not compact:
            return cls(age, size, records, record_bytes)
        return cls(age, size, records, record_bytes, compact, after, tombstones)


@dataclass(frozen=True)
class Topic:
    """A topic's options, offsets and size."""

    name: str
    options: TopicOptions
    first: int
    """The oldest retained offset."""
    next: int
    """The offset of the next record to be appended."""
    bytes: int
    cursors: int


class Log:
    """The ordered, durable log. An acknowledged record is on disk on a majority of members.

    An unanswered append is retried and deduplicated. All methods accept a ``timeout`` in seconds.

    >>> await node.log.append("jobs", "one")
    0
    >>> [record.text for record in await node.log.read("jobs")]
    ['one']
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._services: dict[int, Service] = {}

    # Records

    async def append(
        self,
        topic: str,
        value: Text,
        *,
        key: Text | None = None,
        expect: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Appends a record and returns its offset. Creates the topic if it does not exist.

        :param expect: the offset that the record must get; raises :class:`Conflict` otherwise

        >>> await log.append("jobs", "one", key="customer-7")
        0
        """
        item: Item = value if key is None else (key, value)
        return (await self.extend(topic, [item], expect=expect, timeout=timeout)).start

    async def extend(
        self,
        topic: str,
        records: Iterable[Item],
        *,
        expect: int | None = None,
        timeout: float | None = None,
    ) -> range:
        """Appends several records atomically and returns their offsets.

        :param records: values or (key, value) pairs; up to 8 MiB in total

        >>> await log.extend("jobs", ["two", ("customer-7", "three")])
        range(1, 3)
        """
        items = [item if isinstance(item, tuple) else (b"", item) for item in records]
        pairs = [(encoded(key), encoded(value)) for key, value in items]
        data = b"".join(number(len(key), 2) + number(len(value), 4) + key + value for key, value in pairs)
        flags = number(0 if expect is None else 1, 1) + number(expect or 0)
        head = flags + number(int(time.time() * 1000)) + number(len(items), 4)
        fields, _ = await self._command(1, topic, head + data, timeout)
        fields.number()
        return range(fields.number(), fields.number())

    async def read(
        self, topic: str, offset: int | None = None, *, limit: int = 1_000, timeout: float | None = None
    ) -> list[Record]:
        """Reads up to 1 MiB of records, starting at ``offset`` or at the oldest retained record.

        Returns an empty list if there is no record at the offset yet.

        >>> [record.text for record in await log.read("jobs", 1)]
        ['two', 'three']
        """
        deadline = self._node._deadline(timeout)
        try:
            return (await self._read(topic, 0, offset or 0, limit, deadline))[1]
        except Gone as error:
            if offset is not None or error.code != "OFFSET_TOO_OLD":
                raise
            return (await self._read(topic, 0, error.detail, limit, deadline))[1]

    async def _read(
        self, topic: str, id: int, offset: int, limit: int, deadline: float, how: str = "query",
        cluster: str | None = None,
    ) -> tuple[int, list[Record], str]:  # fmt: skip
        query = number(id) + number(offset) + number(_PAGE_BYTES, 4) + number(limit, 4)
        fields, cluster = await self._query(1, topic, query, deadline, how, cluster)
        id, _first, _next, _gaps = fields.number(), fields.number(), fields.number(), fields.number(1)
        records = []
        while fields:
            at, timestamp, count, _ = fields.number(), fields.number(), fields.number(4), fields.number(4)
            for record in range(at, at + count):
                key_bytes, value_bytes = fields.number(2), fields.number(4)
                key, value = fields.take(key_bytes), fields.take(value_bytes)
                if record >= offset:  # A batch may start before the requested offset.
                    records.append(Record(record, name(key) if key else None, value, timestamp / 1000))
        return id, records, cluster

    def tail(
        self,
        topic: str,
        offset: int | None = None,
        *,
        only_new: bool = False,
        timeout: float | None = None,
    ) -> Tail:
        """Iterates over the records from ``offset`` or the oldest retained one, then follows new records.

        :param only_new: start with the next record to be appended
        :param timeout: stop iterating after this many seconds without a record

        >>> async for record in log.tail("jobs"):
        ...     print(record.offset, record.text)
        """
        return Tail(self, topic, offset, only_new, timeout)

    # Topics

    async def create(
        self, topic: str, options: TopicOptions = TopicOptions(), *, timeout: float | None = None
    ) -> None:
        """Creates a topic. Does nothing if it already exists with these options.

        >>> await log.create("events", zmesh.TopicOptions(max_age=7 * 86400))
        """
        await self._command(2, topic, options.encode(), timeout)

    async def configure(self, topic: str, options: TopicOptions, *, timeout: float | None = None) -> None:
        """Replaces a topic's options.

        >>> await log.configure("events", zmesh.TopicOptions(max_records=1_000))
        """
        await self._command(3, topic, options.encode(), timeout)

    async def delete(self, topic: str, *, timeout: float | None = None) -> None:
        """Deletes a topic with all its records.

        >>> await log.delete("events")
        """
        await self._command(4, topic, b"", timeout)

    async def trim(self, topic: str, before: int, *, timeout: float | None = None) -> None:
        """Removes the records before an offset.

        >>> await log.trim("events", before=100)
        """
        await self._command(5, topic, number(before), timeout)

    async def topic(self, topic: str, *, timeout: float | None = None) -> Topic | None:
        """Returns information about a topic, or None if it does not exist.

        >>> (await log.topic("jobs")).next
        3
        """
        try:
            fields, _ = await self._query(3, topic, b"", self._node._deadline(timeout))
        except Error as error:
            if error.code == "TOPIC_UNKNOWN":
                return None
            raise
        return _topic(topic, fields)

    async def topics(self, prefix: str = "", *, timeout: float | None = None) -> list[Topic]:
        """Lists the topics whose names start with ``prefix``.

        >>> [topic.name for topic in await log.topics()]
        ['events', 'jobs']
        """
        deadline, found = self._node._deadline(timeout), []
        for group in range(await self._groups(deadline)):
            after, more = "", True
            while more:
                query = b"\x04" + sized(encoded(prefix), 1) + sized(encoded(after), 1) + number(1000, 2)
                fields, _ = checked(await self._service(group).query(query, deadline))
                more = bool(fields.number(1))
                while fields:
                    after = name(fields.sized(1))
                    found.append(_topic(after, fields))
        return sorted(found, key=lambda topic: topic.name)

    async def offset_at(self, topic: str, timestamp: float, *, timeout: float | None = None) -> int:
        """Returns the offset of the first record at or after ``timestamp`` (seconds since the epoch).

        >>> await log.offset_at("jobs", time.time() - 3600)
        0
        """
        query = number(int(timestamp * 1000))
        return (await self._query(2, topic, query, self._node._deadline(timeout)))[0].number()

    # Cursors

    async def cursor(self, topic: str, cursor: str, *, timeout: float | None = None) -> int | None:
        """Returns the offset of a cursor, or None if the cursor does not exist.

        >>> await log.cursor("jobs", "reporting")
        2
        """
        fields, _ = await self._query(5, topic, sized(encoded(cursor), 1), self._node._deadline(timeout))
        return fields.number() if fields.number(1) else None

    async def set_cursor(
        self,
        topic: str,
        cursor: str,
        offset: int,
        *,
        expect: int | Literal["any"] | None = "any",
        timeout: float | None = None,
    ) -> None:
        """Stores an offset under a name, so that a reader can resume from it.

        :param expect: the cursor's current offset, or None if it must not exist; raises :class:`Conflict` on
            a mismatch

        >>> await log.set_cursor("jobs", "reporting", 2)
        """
        if expect == "any":
            before = b"\0" + number(0)
        else:
            before = b"\x01" + number(0) if expect is None else b"\x02" + number(expect)
        await self._command(6, topic, sized(encoded(cursor), 1) + before + number(offset), timeout)

    async def clear_cursor(self, topic: str, cursor: str, *, timeout: float | None = None) -> None:
        """Deletes a cursor.

        >>> await log.clear_cursor("jobs", "reporting")
        """
        await self._command(7, topic, sized(encoded(cursor), 1), timeout)

    # Consumer groups

    async def create_group(
        self,
        topic: str,
        group: str,
        options: GroupOptions = GROUP_DEFAULTS,
        *,
        start: int | Literal["first", "next"] = "first",
        timeout: float | None = None,
    ) -> None:
        """Creates a consumer group. Only needed for non-default options: joining also creates it.

        >>> await log.create_group("jobs", "mailers", zmesh.GroupOptions(tries=3), start="next")
        """
        begin = (
            {"first": b"\0", "next": b"\x01"}[start] if isinstance(start, str) else b"\x02" + number(start)
        )
        await self._group(0, topic, group, begin + options.encode(), timeout)

    async def delete_group(self, topic: str, group: str, *, timeout: float | None = None) -> None:
        """Deletes a consumer group. The topic keeps its records.

        >>> await log.delete_group("jobs", "mailers")
        """
        await self._group(1, topic, group, b"", timeout)

    def join(self, topic: str, group: str, *, prefetch: int = 16, timeout: float | None = None) -> Member:
        """Returns a context manager that joins a consumer group, whose consumers share a topic's records.

        A record is delivered to one consumer at a time. If it is not settled in time, or the consumer dies,
        it is redelivered to another one.

        :param prefetch: number of records to fetch per request
        :param timeout: stop iterating after this many seconds without a record

        >>> async with log.join("jobs", "mailers") as member:
        ...     async for job in member:
        ...         async with job:  # acknowledged on exit; retried after an exception
        ...             print(job.record.text, job.tries)
        """
        return Member(self, topic, group, prefetch, timeout)

    async def dead_letters(self, topic: str, group: str, *, timeout: float | None = None) -> list[int]:
        """Returns the offsets of up to 1,000 dead letters: records that are no longer retried.

        >>> await log.dead_letters("jobs", "mailers")
        [7]
        """
        query = b"\x03" + sized(encoded(group), 1) + number(0) + number(1000, 4)
        fields = grouped((await self._query(7, topic, query, self._node._deadline(timeout)))[0])
        offsets = []
        for _ in range(fields.number(4)):
            offsets.append(fields.number())
            fields.number(4)
        return offsets

    async def retry_dead_letters(
        self, topic: str, group: str, offsets: Iterable[int], *, timeout: float | None = None
    ) -> None:
        """Requeues dead letters for delivery.

        >>> await log.retry_dead_letters("jobs", "mailers", [7])
        """
        await self._group(7, topic, group, _offsets(offsets), timeout)

    async def drop_dead_letters(
        self, topic: str, group: str, offsets: Iterable[int], *, timeout: float | None = None
    ) -> None:
        """Discards dead letters from a consumer group. The topic keeps the records.

        >>> await log.drop_dead_letters("jobs", "mailers", [7])
        """
        await self._group(8, topic, group, _offsets(offsets), timeout)

    # Routing a topic to its Raft group

    async def _groups(self, deadline: float) -> int:
        while True:
            for peer in self._node.peers():
                if peer.labels.get("_log.groups", "").isdigit():
                    count = int(peer.labels["_log.groups"])
                    if count:
                        return count
                    raise error_of("NO_REPLICA", "this cluster has no log")
            if time.monotonic() >= deadline:
                raise await self._service(0)._out_of_time(None, False)
            await self._node._runtime.signal().wait(0.02)

    def _service(self, group: int) -> Service:
        return self._services.setdefault(group, Service(self._node, f"log{group}"))

    async def _of(self, topic: str, deadline: float) -> Service:
        return self._service(crc32c(encoded(topic)) % await self._groups(deadline))

    async def _command(
        self, kind: int, topic: str, rest: bytes, timeout: float | None, cluster: str | None = None
    ) -> Answer:
        deadline = self._node._deadline(timeout)
        service = await self._of(topic, deadline)
        command = number(kind, 1) + sized(encoded(topic), 1) + rest
        return checked(await service.command(command, deadline, cluster=cluster))

    async def _query(
        self,
        kind: int,
        topic: str,
        rest: bytes,
        deadline: float,
        how: str = "query",
        cluster: str | None = None,
    ) -> Answer:
        service = await self._of(topic, deadline)
        query = number(kind, 1) + sized(encoded(topic), 1) + rest
        return checked(await service.query(query, deadline, how=how, cluster=cluster))

    async def _group(
        self,
        kind: int,
        topic: str,
        group: str,
        rest: bytes,
        timeout: float | None,
        cluster: str | None = None,
    ) -> Answer:
        command = number(kind, 1) + sized(encoded(group), 1) + rest
        answer = await self._command(9, topic, command, timeout, cluster)
        grouped(answer.fields)
        return answer


class Tail(Stream[Record]):
    """An iterator that follows a topic; see :meth:`Log.tail`."""

    def __init__(
        self, log: Log, topic: str, offset: int | None, only_new: bool, timeout: float | None
    ) -> None:
        super().__init__(timeout)
        self._log, self._topic = log, topic
        self._offset, self._only_new = offset, only_new
        self._id, self._cluster = 0, ""

    async def _begin(self, deadline: float) -> int:
        if self._offset is None:
            topic = await self._log.topic(self._topic, timeout=deadline - time.monotonic())
            self._offset = 0 if topic is None else topic.next if self._only_new else topic.first
        return self._offset

    async def _fetch(self, deadline: float) -> None:
        offset = await self._begin(deadline)
        try:
            self._id, records, self._cluster = await self._log._read(
                self._topic, self._id, offset, 1_000, deadline, "query.wait", self._cluster or None
            )
        except Error as error:
            if self._id and error.code == "TOPIC_UNKNOWN":
                raise error_of("TOPIC_REMADE", f"the topic {self._topic} was deleted") from error
            raise
        if records:
            self._offset = records[-1].offset + 1
            self._ready.extend(records)


def checked(answer: Answer) -> Answer:
    """Raises an error if the log refused the request; otherwise returns the response."""
    kind = answer.fields.number(1)
    if kind == 0xFF:
        reason, detail = answer.fields.number(1), answer.fields.number()
        if (reason, detail) == _MIRRORED:
            text = "the topic is a mirror of another cluster, and only `zmesh mirror` appends to it"
            raise error_of("REFUSED", text, next_step="append to the topic in the source cluster")
        code, text = _REFUSALS.get(reason, ("INVALID_PAYLOAD", f"the log refused with reason {reason}"))
        raise error_of(code, text.format(detail), detail=detail)
    return answer


def _topic(topic: str, fields: Fields) -> Topic:
    fields.number()
    options, first, following, size = (
        TopicOptions.decode(fields),
        fields.number(),
        fields.number(),
        fields.number(),
    )
    fields.number()
    return Topic(topic, options, first, following, size, fields.number(4))


def _offsets(offsets: Iterable[int]) -> bytes:
    listed = list(offsets)
    return number(len(listed), 4) + b"".join(map(number, listed))
