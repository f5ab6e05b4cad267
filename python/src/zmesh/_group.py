"""Consumers in consumer groups, and the records delivered to them."""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any

from . import _native
from ._failures import described, traceback_of
from ._job_values import DeadJob, JobStatus, statuses_of
from ._log_base import LogBase
from ._options import NamedOptions
from ._records import Record
from ._stream import Stream
from ._time import Duration
from .errors import Error


@dataclass(frozen=True)
class GroupOptions(NamedOptions):
    """The options of a consumer group.

    >>> zmesh.GroupOptions(ack_timeout=60, tries_max=3).ack_timeout
    60
    """

    ack_timeout: float = 30.0
    """Seconds within which a record must be settled; after that it is redelivered to another consumer."""
    session_timeout: float = 15.0
    """Seconds of silence after which a consumer is considered lost."""
    tries_max: int = 5
    """Number of delivery attempts after which a record becomes a dead letter."""
    pending_max: int = 4096
    """The most records that are in flight. With 1, all records are processed in order."""
    member_pending_max: int = 256
    """The most records that are in flight at one consumer."""
    dead_max: int = 4096
    """Number of dead letters that do not count as pending."""


@dataclass(frozen=True)
class GroupStatus:
    """The progress of a consumer group; see :meth:`Log.group_status`."""

    name: str
    options: GroupOptions
    lag: int
    """The number of records of the topic that are neither acknowledged nor dead letters."""
    in_flight: int
    """How many of those are assigned to consumers."""
    delayed: int
    """How many of those wait for a retry."""
    dead: int
    """The number of dead letters."""
    consumers: int
    oldest_waiting: float | None = field(default=None, compare=False)
    """Seconds since the first job that waits for a consumer was appended."""
    oldest_running: float | None = field(default=None, compare=False)
    """Seconds since the oldest delivery in flight began."""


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
    error: str | None = field(default=None, compare=False)
    """Why its last attempt failed."""
    consumer: str | None = field(default=None, compare=False)
    failed_at: float | None = field(default=None, compare=False)
    """The time in seconds since the Unix epoch."""


class Delivery:
    """A record that this consumer must settle within :attr:`GroupOptions.ack_timeout`.

    As a context manager, it acknowledges the record on exit, or schedules a retry after an exception.
    """

    def __init__(self, log: LogBase, native: _native.Delivery) -> None:
        record, tries = native.content()
        self.record = record
        self.tries = tries
        """Number of deliveries of this record, including this one."""
        self._log, self._runtime, self._native = log, log._runtime, native
        self._has_verdict = self._has_result = self._is_acknowledged = False
        self._receiver = self._runtime.caller()

    @property
    def id(self) -> str:
        """The id of its job, for :meth:`Queue.job` and `zmesh job show`."""
        return self._native.id()

    @property
    def node(self) -> Any:
        """The :class:`Node` that has received it, with which a handler can enqueue jobs or use the store."""
        return self._log._node

    @property
    def dead(self) -> DeadJob | None:
        """In the hook ``on_dead`` of a :func:`zmesh.handler`, the job that has died."""
        dead = self._native.dead()
        return dead and DeadJob(*dead)

    async def batch(self, *, into: Any = Any) -> list[JobStatus]:
        """Returns the status of each job of the batch that this job follows; see :meth:`Queue.fan_out`.

        They are in the order of their payloads, and each has its ``result`` or its ``error``.

        :param into: the type of their results

        >>> if "zmesh-batch" in job.record.headers:
        ...     texts = [page.result for page in await job.batch() if page.state == "done"]
        """
        return statuses_of(await self._runtime.wait(self._native.batch()), into)

    @property
    def processed(self) -> bool:
        """Whether a transaction has acknowledged the record, or found that another one had."""
        return self._native.is_processed()

    @property
    def lost(self) -> bool:
        """Whether the job was stopped, or another consumer may have received it. The work should stop.

        A worker loses a job when it cannot extend it, and a consumer when its ack timeout passes.
        """
        return not self._has_verdict and self._native.is_lost()

    @property
    def _settled(self) -> bool:
        return self._has_verdict or self.processed

    async def __aenter__(self) -> Delivery:
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self._settled:
            return
        if error is None:
            await self.ack()
        else:
            with contextlib.suppress(Error):  # The record is redelivered when it times out.
                await self._settle(self._native.fail(described(error), traceback_of(error), False))

    async def ack(self) -> None:
        """Acknowledges the record. Raises :class:`LockLost` if it was redelivered to another consumer.

        >>> await job.ack()
        """
        if not self.processed:
            await self._settle(self._native.ack())
            self._is_acknowledged = True

    # A verdict counts from its call, so that a job is not done because its handler has omitted `await`.

    def retry(self, after: Duration | None = None) -> Coroutine[Any, Any, None]:
        """Reports a failure. The record is redelivered after the backoff, or else like with `nack`.

        >>> await job.retry()
        """
        return self._settle(self._native.nack(after))

    def nack(self, after: Duration) -> Coroutine[Any, Any, None]:
        """Reports a failure. The record is redelivered in ``after`` seconds.

        >>> await job.nack(after=60)
        """
        return self.retry(after)

    def postpone(self, after: Duration) -> Coroutine[Any, Any, None]:
        """Has the record redelivered in ``after`` seconds, without using up an attempt.

        >>> await job.postpone(after=60)
        """
        return self._settle(self._native.postpone(after))

    def bury(self, error: str | None = None) -> Coroutine[Any, Any, None]:
        """Makes the record a dead letter, which keeps ``error`` and is not retried.

        In an ``except`` block, it also keeps that exception's traceback.

        >>> await job.bury()
        """
        cause = sys.exc_info()[1]
        if error is None and cause is None:
            return self._settle(self._native.bury())
        text = described(cause) if error is None and cause else str(error)
        return self._settle(self._native.fail(text, traceback_of(cause) if cause else "", True))

    async def extend(self) -> None:
        """Extends the time to settle the record by restarting :attr:`GroupOptions.ack_timeout`.

        >>> await job.extend()
        """
        await self._runtime.wait(self._native.extend())

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the job is `lost`. Returns False if it is not lost after ``timeout``.

        >>> await job.wait_lost(timeout=0.1)
        False
        """
        return self.lost or (await self._runtime.wait(self._native.lost(timeout)) and self.lost)

    def _settle(self, verdict: _native.Operation[None]) -> Coroutine[Any, Any, None]:
        self._has_verdict = True
        return self._runtime.wait(verdict)


class Consumer(Stream[Delivery]):
    """A consumer in a consumer group; see :meth:`Log.join`."""

    def __init__(self, log: LogBase, topic: str, group: str, prefetch: int, timeout: Duration | None) -> None:
        super().__init__(timeout)
        self._log, self._runtime = log, log._runtime
        self._topic, self._group, self._prefetch = topic, group, prefetch
        self._place = topic, group, ""
        self._native: _native.Consumer | None = None
        self._last: weakref.ref[Delivery] | None = None
        self.options = GROUP_DEFAULTS
        """The options of the consumer group."""

    async def __aenter__(self) -> Consumer:
        if self._native:
            raise RuntimeError(f"this consumer has already joined {self._group}")
        self._place = self._log._claim_name(self._topic, self._group, self)
        try:
            self._native = await self._runtime.wait(self._log._native.join(*self._place, self._prefetch))
        except BaseException:
            self._log._free_name(self._place)
            raise
        self._source, self.options = self._native.jobs(), GroupOptions(*self._native.options)
        return self

    async def __aexit__(self, *_: object) -> None:
        native, self._native = self._native, None
        if native:
            try:
                await self._runtime.wait(native.leave(self._log._node.timeout))
            finally:
                self._log._free_name(self._place)

    async def _open(self) -> _native.Source[Any]:
        raise RuntimeError("use the consumer as a context manager: `with log.join(...) as consumer`")

    def _item(self, row: _native.Delivery) -> Delivery:
        delivery = Delivery(self._log, row)
        self._last = weakref.ref(delivery)
        return delivery

    def _waits_for_caller(self) -> bool:
        """Whether the calling thread or task has yet to settle the latest record."""
        last = self._last() if self._last else None
        return last is not None and not last._settled and last._receiver == self._runtime.caller()
