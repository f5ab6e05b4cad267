"""Consumers in consumer groups, and the records delivered to them."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ._stream import Stream
from ._wire import Fields, encoded, number, sized
from .errors import Error, Gone, error_of

if TYPE_CHECKING:
    from ._log import Log, Record

_REFUSALS = {
    1: ("GROUP_DIFFERS", "the consumer group exists with different options"),
    2: ("GROUP_FULL", "the consumer group has too many pending records"),
    3: ("INVALID_PAYLOAD", "a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens"),
    4: ("INVALID_PAYLOAD", "a consumer group option is out of range"),
    5: ("INVALID_PAYLOAD", "malformed consumer group operation"),
    6: ("GROUP_NOT_FOUND", "the topic has no such consumer group"),
    7: ("NOT_IN_GROUP", "the consumer has left its consumer group or timed out"),
    8: ("GROUP_LIMIT", "the topic has too many consumer groups"),
    9: ("GROUP_LIMIT", "the consumer group has too many consumers"),
}
_DONE, _FAILED, _BURIED, _MORE_TIME, _UNSEEN = (bytes([verdict]) for verdict in range(5))


@dataclass(frozen=True)
class GroupOptions:
    """The options of a consumer group."""

    record_time: float = 30.0
    """Seconds within which a record must be settled; after that it is redelivered to another consumer."""
    silence: float = 15.0
    """Seconds of silence after which a consumer is considered lost."""
    tries: int = 5
    """Number of delivery attempts after which a record becomes a dead letter."""
    pending: int = 4096
    pending_of_member: int = 256
    dead_letters: int = 4096

    def encode(self) -> bytes:
        """Encodes the options in the wire format."""
        times = number(int(self.record_time * 1000)) + number(int(self.silence * 1000))
        counts = (self.tries, self.pending, self.pending_of_member, self.dead_letters)
        return times + b"".join(number(count, 4) for count in counts)

    @classmethod
    def decode(cls, fields: Fields) -> GroupOptions:
        """Decodes the options from a response."""
        return cls(fields.number() / 1000, fields.number() / 1000, *(fields.number(4) for _ in range(4)))


GROUP_DEFAULTS = GroupOptions()


class Delivery:
    """A record that this consumer must settle within :attr:`GroupOptions.record_time`.

    As a context manager, it acknowledges the record on exit, or schedules a retry after an exception.
    """

    def __init__(self, member: Member, record: Record, number_: int, tries: int) -> None:
        self.record = record
        self.tries = tries
        """Number of deliveries of this record, including this one."""
        self._member, self._number = member, number_
        self._holder = member._id
        self._settled = False

    async def __aenter__(self) -> Delivery:
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self._settled:
            return
        if error is None:
            await self.done()
        else:
            with contextlib.suppress(Error):  # The record is redelivered when it times out.
                await self.retry()

    async def done(self) -> None:
        """Acknowledges the record. Raises :class:`LockLost` if it was redelivered to another consumer.

        >>> await job.done()
        """
        await self._settle(_DONE)

    async def retry(self, after: float = 1.0) -> None:
        """Reports a failure, and schedules redelivery in ``after`` seconds.

        Time is counted in quarters of :attr:`GroupOptions.record_time`, so redelivery can take up to two
        quarters longer.

        >>> await job.retry(after=60)
        """
        await self._settle(_FAILED + number(int(after * 1000)))

    async def bury(self) -> None:
        """Makes the record a dead letter, which is not retried.

        >>> await job.bury()
        """
        await self._settle(_BURIED)

    async def more_time(self) -> None:
        """Extends the time to settle the record by restarting :attr:`GroupOptions.record_time`.

        >>> await job.more_time()
        """
        await self._settle(_MORE_TIME)

    async def _settle(self, verdict: bytes) -> None:
        results = await self._member._settle(verdict, [self])
        self._settled = verdict != _MORE_TIME
        if results[0] == 1:
            text = f"record {self.record.offset} is already settled, or was delivered to another consumer"
            raise error_of("STALE_DELIVERY", text)
        if results[0] == 2:
            raise error_of("GROUP_FULL", "the consumer group has too many dead letters")


class Member(Stream[Delivery]):
    """A consumer in a consumer group; see :meth:`Log.join`."""

    def __init__(self, log: Log, topic: str, group: str, prefetch: int, timeout: float | None) -> None:
        self._log, self._topic, self._group = log, topic, group
        super().__init__(timeout)
        self._prefetch = prefetch
        self._id, self._cluster = 0, ""
        self._left = log._node._runtime.signal()
        self.options = GROUP_DEFAULTS
        """The options of the consumer group."""

    async def __aenter__(self) -> Member:
        await self._join()
        self._log._node._runtime.spawn(self._keep())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._left.set()
        unseen = list(self._ready)
        self._ready.clear()
        try:
            if unseen:
                await self._settle(_UNSEEN, unseen)
            await self._command(3, number(self._id))
        except Error:
            pass  # The consumer will time out instead.

    async def _join(self) -> None:
        name = sized(encoded(self._log._node.id), 1)
        fields, self._cluster = await self._log._group(2, self._topic, self._group, name, None)
        self._id = fields.number()
        self.options = GroupOptions.decode(fields)

    async def _fetch(self, deadline: float) -> None:
        if not self._id:
            raise RuntimeError("use the consumer as a context manager: `with log.join(...) as member`")
        try:
            await self._take()
            if not self._ready:
                query = b"\x04" + sized(encoded(self._group), 1) + number(self._id)
                await self._log._query(7, self._topic, query, deadline, "query.wait", self._cluster)
        except Error as error:
            if error.code != "NOT_IN_GROUP":
                raise
            await self._join()

    async def _take(self) -> None:
        fields = await self._command(5, number(self._id) + number(self._prefetch, 4))
        given = [(fields.number(), fields.number(), fields.number(4)) for _ in range(fields.number(4))]
        records: dict[int, Record] = {}
        for offset, _, _ in given:
            if offset not in records:
                deadline = self._log._node._deadline(None)
                with contextlib.suppress(Gone):
                    _, page, _ = await self._log._read(self._topic, 0, offset, self._prefetch, deadline)
                    records.update((record.offset, record) for record in page)
        self._ready.extend(
            Delivery(self, records[offset], delivery, tries)
            for offset, delivery, tries in given
            if offset in records  # Otherwise it was trimmed; the consumer group will detect that.
        )

    async def _settle(self, verdict: bytes, deliveries: list[Delivery]) -> bytes:
        named = b"".join(number(item.record.offset) + number(item._number) for item in deliveries)
        # A consumer that timed out has a new id, but may still settle its earlier deliveries.
        holder = number(deliveries[0]._holder)
        fields = await self._command(6, holder + verdict + number(len(deliveries), 4) + named)
        return fields.sized(4)

    async def _command(self, kind: int, rest: bytes) -> Fields:
        return (await self._log._group(kind, self._topic, self._group, rest, None, self._cluster)).fields

    async def _keep(self) -> None:
        """Background task: sends heartbeats, and extends the time of prefetched records."""
        while not await self._left.wait(min(self.options.silence, self.options.record_time) / 3):
            try:
                waiting = list(self._ready)
                if waiting:
                    await self._settle(_MORE_TIME, waiting)
                else:
                    await self._command(4, number(self._id))
            except Error as error:
                if error.code == "SHUTTING_DOWN":
                    return


def grouped(fields: Fields) -> Fields:
    """Raises an error if the consumer group refused the operation; otherwise returns the fields."""
    if fields.number(1) == 1:
        reason = fields.number(1)
        code, text = _REFUSALS.get(
            reason, ("INVALID_PAYLOAD", f"the consumer group refused with reason {reason}")
        )
        raise error_of(code, text)
    return fields
