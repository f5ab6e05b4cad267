"""Consumers in consumer groups, and the records delivered to them."""

from __future__ import annotations

import contextlib
import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ._records import Record
from ._stream import Stream
from .errors import Error

if TYPE_CHECKING:
    from . import _native
    from ._log import Log
    from ._runtime import Runtime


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


GROUP_DEFAULTS = GroupOptions()


@dataclass(frozen=True)
class Backoff:
    """The delay before a retry: ``initial * factor ** (attempt - 1)`` seconds, at most ``maximum``."""

    initial: float = 1.0
    factor: float = 2.0
    maximum: float | None = None
    """The default is a minute, or ``initial`` if that is longer."""
    jitter: float = 0.2
    """The largest fraction by which a delay is lengthened."""


@dataclass(frozen=True)
class DeadLetter:
    """A record that is no longer retried."""

    offset: int
    tries: int
    record: Record | None
    """None if retention or compaction has removed it."""


class Delivery:
    """A record that this consumer must settle within :attr:`GroupOptions.record_time`.

    As a context manager, it acknowledges the record on exit, or schedules a retry after an exception.
    """

    def __init__(self, runtime: Runtime, native: _native.Delivery) -> None:
        row, tries = native.content()
        self.record = Record(*row)
        self.tries = tries
        """Number of deliveries of this record, including this one."""
        self._runtime, self._native = runtime, native
        self._has_verdict, self._receiver = False, runtime.caller()

    @property
    def processed(self) -> bool:
        """Whether a transaction has acknowledged the record, or found that another one had."""
        return self._native.is_processed()

    @property
    def _settled(self) -> bool:
        return self._has_verdict or self.processed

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
        if not self.processed:
            await self._settle(self._native.ack())

    async def retry(self, after: float | None = None) -> None:
        """Reports a failure. The record is redelivered in ``after`` seconds, or after the backoff.

        >>> await job.retry(after=60)
        """
        await self._settle(self._native.nack(after))

    async def bury(self) -> None:
        """Makes the record a dead letter, which is not retried.

        >>> await job.bury()
        """
        await self._settle(self._native.bury())

    async def more_time(self) -> None:
        """Extends the time to settle the record by restarting :attr:`GroupOptions.record_time`.

        >>> await job.more_time()
        """
        await self._runtime.wait(self._native.extend())

    async def _settle(self, verdict: _native.Operation[None]) -> None:
        self._has_verdict = True
        await self._runtime.wait(verdict)


class Member(Stream[Delivery]):
    """A consumer in a consumer group; see :meth:`Log.join`."""

    def __init__(self, log: Log, topic: str, group: str, prefetch: int, timeout: float | None) -> None:
        super().__init__(timeout)
        self._log, self._runtime = log, log._runtime
        self._topic, self._group, self._prefetch = topic, group, prefetch
        self._place = topic, group, ""
        self._native: _native.Consumer | None = None
        self._last: weakref.ref[Delivery] | None = None
        self.options = GROUP_DEFAULTS
        """The options of the consumer group."""

    async def __aenter__(self) -> Member:
        if self._native:
            raise RuntimeError(f"this consumer has already joined {self._group}")
        self._place = self._log._claim_name(self._topic, self._group, self)
        try:
            self._native = await self._runtime.wait(self._log._native.join(*self._place, self._prefetch))
        except BaseException:
            del self._log._members[self._place]
            raise
        self._source, self.options = self._native.jobs(), GroupOptions(*self._native.options)
        return self

    async def __aexit__(self, *_: object) -> None:
        native, self._native = self._native, None
        if native:
            try:
                await self._runtime.wait(native.leave(self._log._node.timeout))
            finally:
                del self._log._members[self._place]

    async def _open(self) -> _native.Source[Any]:
        raise RuntimeError("use the consumer as a context manager: `with log.join(...) as member`")

    def _item(self, row: _native.Delivery) -> Delivery:
        delivery = Delivery(self._runtime, row)
        self._last = weakref.ref(delivery)
        return delivery

    def _waits_for_caller(self) -> bool:
        """Whether the calling thread or task has yet to settle the latest record."""
        last = self._last() if self._last else None
        return last is not None and not last._settled and last._receiver == self._runtime.caller()
