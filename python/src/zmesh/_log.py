"""`zmesh.aio.Log`: topics, records, cursors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Callable, Literal, Optional

from . import _native
from ._entries import Text
from ._group import GROUP_DEFAULTS, Backoff, Consumer, DeadLetter, GroupOptions, GroupStatus
from ._idempotency import IdempotencyKey, once
from ._job_values import PeriodicJob
from ._lanes import Lane
from ._native import encoded
from ._options import unless_missing
from ._records import Item, QueueHolder, QueueStatus, Record, ScheduledRecord, Topic, TopicOptions
from ._stream import Stream
from ._subjects import SubjectLog
from ._time import Duration, Moment, seconds, timestamp
from ._tracing import traced
from ._worker import Worker

_TOPIC_DEFAULTS = TopicOptions()
_Row = tuple[Optional[Text], Text, Optional[Mapping[str, str]]]


class Log(SubjectLog):
    """The ordered, durable log. An acknowledged record is on disk on a majority of members.

    An unanswered append is retried and deduplicated. All methods accept a ``timeout`` in seconds.

    A record with an ``idempotency_key`` is appended to its topic once, even if another process repeats it
    within ten minutes. Such an append waits for a majority, whatever the node's ``copies``.

    >>> await node.log.append("jobs", "one")
    0
    >>> [record.text for record in await node.log.read("jobs")]
    ['one']
    """

    # Records

    async def append(
        self,
        topic: str,
        value: Text,
        *,
        key: Text | None = None,
        headers: Mapping[str, str] | None = None,
        expect: int | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Appends a record and returns its offset. Creates the topic if it does not exist.

        :param headers: string metadata, which readers find in :attr:`Record.headers`
        :param expect: the offset that the record must get; raises :class:`Conflict` otherwise

        >>> await log.append("jobs", "one", key="customer-7")
        0
        """
        return await self._append(topic, [(key, value, headers)], expect, idempotency_key, timeout)

    async def append_batch(
        self,
        topic: str,
        records: Iterable[Item],
        *,
        expect: int | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> range:
        """Appends several records atomically and returns their offsets.

        :param records: values, (key, value) pairs or (key, value, headers) triples; up to 8 MiB in total

        >>> await log.append_batch("jobs", ["two", ("customer-7", "three")])
        range(1, 3)
        """
        if isinstance(records, (str, bytes, bytearray, memoryview, Mapping)):
            raise TypeError(f"records must be a list of records, not {type(records).__name__}; see `append`")
        rows = [_row(record) for record in records]
        first = await self._append(topic, rows, expect, idempotency_key, timeout)
        return range(first, first + len(rows))

    async def _append(
        self,
        topic: str,
        rows: list[_Row],
        expect: int | None,
        key: IdempotencyKey | None,
        timeout: Duration | None,
    ) -> int:
        hashes = None if key is None else once(key, topic, ["append", [*map(content_of, rows)], expect])
        if traced(None):
            rows = [(*row[:2], traced(row[2])) for row in rows]
        return await self._runtime.wait(self._native.append(topic, rows, expect, hashes, timeout))

    async def read(
        self,
        topic: str,
        offset: int | None = None,
        *,
        limit: int | None = None,
        timeout: Duration | None = None,
    ) -> list[Record]:
        """Reads all records, or the first ``limit``, from ``offset`` or from the oldest retained record.

        Returns an empty list if there is no record at the offset yet. For more records than fit into
        memory, give a ``limit`` or use :meth:`tail`.

        >>> [record.text for record in await log.read("jobs", 1)]
        ['two', 'three']
        """
        records = await self._runtime.wait(self._native.read(topic, offset, limit, timeout))
        return records if limit != 0 else []  # The library reads at least one.

    def tail(
        self,
        topic: str,
        offset: int | None = None,
        *,
        only_new: bool = False,
        timeout: Duration | None = None,
    ) -> Tail:
        """Iterates over the records from ``offset`` or the oldest retained one, then follows new records.

        :param only_new: start with the next record to be appended
        :param timeout: stop iterating after this many seconds without a record

        >>> async for record in log.tail("jobs"):
        ...     print(record.offset, record.text)
        """
        return Tail(self, topic, offset, only_new, timeout)

    # Periodic jobs

    async def periodic_jobs(self, topic: str, *, timeout: Duration | None = None) -> list[PeriodicJob]:
        """Lists the periodic jobs of a queue or topic by name; see :meth:`Queue.periodic`.

        >>> [job.name for job in await log.periodic_jobs("jobs")]
        ['nightly']
        """
        return [PeriodicJob(*row) for row in await self._runtime.wait(self._jobs(topic, timeout).periodic())]

    async def delete_periodic(self, topic: str, name: str, *, timeout: Duration | None = None) -> bool:
        """Deletes a periodic job. Returns whether it existed.

        >>> await log.delete_periodic("jobs", "nightly")
        True
        """
        return await self._runtime.wait(self._jobs(topic, timeout).delete(name))

    # Scheduled records

    async def schedule(
        self,
        topic: str,
        value: Text,
        *,
        after: Duration | None = None,
        at: Moment | None = None,
        key: Text | None = None,
        headers: Mapping[str, str] | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Appends a record later, exactly once and never early. Returns an id, which is not its offset.

        :param after: the delay in seconds, on the cluster's clock
        :param at: the time in seconds since the Unix epoch, instead of ``after``

        >>> await log.schedule("jobs", "remind", after=3600)
        12
        """
        when = seconds(after) if after is not None else None if at is None else timestamp(at)
        if when is None or None not in (after, at):
            raise TypeError("give either `after` or `at`")
        record, hashes = (key, value, headers), None
        if idempotency_key is not None:
            hashes = once(idempotency_key, topic, ["schedule", content_of(record), float(when), at is None])
        return await self._runtime.wait(
            self._native.schedule(topic, (key, value, traced(headers)), when, at is None, hashes, timeout)
        )

    async def cancel(self, topic: str, id: int, *, timeout: Duration | None = None) -> bool:
        """Cancels a scheduled record. Returns whether it was still scheduled.

        >>> await log.cancel("jobs", await log.schedule("jobs", "remind", after=3600))
        True
        """
        return await self._runtime.wait(self._native.cancel(topic, id, timeout))

    async def scheduled(
        self, topic: str, *, after: int = 0, limit: int | None = None, timeout: Duration | None = None
    ) -> list[ScheduledRecord]:
        """Lists the scheduled records with ids above ``after``: all of them, or the first ``limit``.

        >>> [record.value for record in await log.scheduled("jobs")]
        [b'remind']
        """
        rows = await self._runtime.wait(self._native.scheduled(topic, after, limit, timeout))
        return [ScheduledRecord(id, due, *content) for id, due, content in rows]

    # Topics

    async def create(
        self, topic: str, options: TopicOptions = _TOPIC_DEFAULTS, *, timeout: Duration | None = None
    ) -> None:
        """Creates a topic. Does nothing if it already exists with these options.

        >>> await log.create("events", zmesh.TopicOptions(max_age=7 * 86400))
        """
        await self._runtime.wait(self._native.create(topic, options, timeout))

    async def configure(self, topic: str, options: TopicOptions, *, timeout: Duration | None = None) -> None:
        """Changes the options that ``options`` names, and keeps the others. None removes a limit.

        >>> await log.configure("events", zmesh.TopicOptions(max_records=1_000))
        """
        if present := await self.topic(topic, timeout=timeout):
            options = options._applied_to(present.options)
        await self._runtime.wait(self._native.configure(topic, options, timeout))

    async def configure_queue(
        self,
        topic: str,
        *,
        until_consumed: bool | None = None,
        rejects_when_full: bool | None = None,
        timeout: Duration | None = None,
    ) -> QueueStatus:
        """Makes a topic a job queue, and creates it if it is missing.

        An option that is not given is true for a new queue, and stays as it is for an existing one.

        :param until_consumed: discard a record once all consumer groups and cursors have finished it
        :param rejects_when_full: reject appends at ``max_bytes`` or ``max_records``, instead of dropping
            the oldest records

        >>> (await log.configure_queue("events")).is_full
        False
        """
        options = until_consumed, rejects_when_full
        return _queue(await self._runtime.wait(self._native.queue(topic, options, timeout)))

    async def queue_status(self, topic: str, *, timeout: Duration | None = None) -> QueueStatus:
        """Returns the queue options, and what keeps the oldest record from being discarded.

        >>> (await log.queue_status("events")).until_consumed
        True
        """
        return _queue(await self._runtime.wait(self._native.queue(topic, None, timeout)))

    async def delete(self, topic: str, *, timeout: Duration | None = None) -> None:
        """Deletes a topic with all its records.

        >>> await log.delete("events")
        """
        await self._runtime.wait(self._native.delete(topic, timeout))

    async def trim(self, topic: str, before: int, *, timeout: Duration | None = None) -> None:
        """Removes the records before an offset.

        >>> await log.trim("events", before=100)
        """
        await self._runtime.wait(self._native.trim(topic, before, timeout))

    async def topic(self, topic: str, *, timeout: Duration | None = None) -> Topic | None:
        """Returns information about a topic, or None if it does not exist.

        >>> (await log.topic("jobs")).next
        3
        """
        row = await self._runtime.wait(self._native.topic(topic, timeout))
        return row and _topic(row)

    async def topics(self, prefix: str = "", *, timeout: Duration | None = None) -> list[Topic]:
        """Lists the topics whose names start with ``prefix``.

        >>> [topic.name for topic in await log.topics()]
        ['events', 'jobs']
        """
        return [_topic(row) for row in await self._runtime.wait(self._native.topics(prefix, timeout))]

    async def offset_at(self, topic: str, timestamp: float, *, timeout: Duration | None = None) -> int:
        """Returns the offset of the first record at or after ``timestamp`` (seconds since the epoch).

        >>> await log.offset_at("jobs", time.time() - 3600)
        0
        """
        return await self._runtime.wait(self._native.offset_at(topic, int(timestamp * 1000), timeout))

    # Cursors

    async def cursor(self, topic: str, cursor: str, *, timeout: Duration | None = None) -> int | None:
        """Returns the offset of a cursor, or None if the cursor does not exist.

        >>> await log.cursor("jobs", "reporting")
        2
        """
        return await self._runtime.wait(self._native.cursor(topic, cursor, timeout))

    async def set_cursor(
        self,
        topic: str,
        cursor: str,
        offset: int,
        *,
        expect: int | Literal["any"] | None = "any",
        timeout: Duration | None = None,
    ) -> None:
        """Stores an offset under a name, so that a reader can resume from it.

        :param expect: the cursor's current offset, or None if it must not exist; raises :class:`Conflict` on
            a mismatch

        >>> await log.set_cursor("jobs", "reporting", 2)
        """
        expected = None if expect == "any" else expect
        operation = self._native.set_cursor(topic, cursor, offset, expect != "any", expected, timeout)
        await self._runtime.wait(operation)

    async def clear_cursor(self, topic: str, cursor: str, *, timeout: Duration | None = None) -> None:
        """Deletes a cursor.

        >>> await log.clear_cursor("jobs", "reporting")
        """
        await self._runtime.wait(self._native.clear_cursor(topic, cursor, timeout))

    # Consumer groups

    async def create_group(
        self,
        topic: str,
        group: str,
        options: GroupOptions = GROUP_DEFAULTS,
        *,
        start: int | Literal["first", "next"] = "first",
        backoff: Backoff | None = None,
        ordered_by_key: bool | None = None,
        update: bool = False,
        filter: str | Iterable[str] = (),
        timeout: Duration | None = None,
    ) -> None:
        """Creates a consumer group. Only needed for non-default options: joining also creates it.

        :param backoff: the delay before a failed record is retried
        :param ordered_by_key: deliver the records of one key one at a time and in order; a dead letter then
            blocks its key until it is retried or dropped
        :param update: if it exists, change the options that this call names, while its consumers run
        :param filter: deliver only the subjects that match one of these patterns; see `configure_subjects`

        >>> await log.create_group("jobs", "mailers", zmesh.GroupOptions(tries_max=3), start="next")
        """
        offset = None if start == "first" or start == "next" else start
        patterns = [filter] if isinstance(filter, str) else [*filter]
        if patterns and update:
            raise TypeError("`update` keeps the filter of a consumer group: omit `filter`")
        if update:
            status = self.group_status(topic, group, timeout=timeout)
            if present := await unless_missing(status, "GROUP_NOT_FOUND"):
                options = options._applied_to(present.options)
        settings = options, backoff, ordered_by_key, bool(update), patterns
        operation = self._native.create_group(topic, group, settings, offset, start == "next", timeout)
        await self._runtime.wait(operation)

    async def group_status(self, topic: str, group: str, *, timeout: Duration | None = None) -> GroupStatus:
        """Returns how far a consumer group lags behind its topic, and what it is working on.

        >>> (await log.group_status("jobs", "mailers")).lag
        3
        """
        return _status(await self._runtime.wait(self._native.group_status(topic, group, timeout)))

    async def groups(self, topic: str, *, timeout: Duration | None = None) -> list[GroupStatus]:
        """Returns the status of each consumer group of a topic.

        >>> {group.name: group.lag for group in await log.groups("jobs")}
        {'mailers': 3}
        """
        return [_status(row) for row in await self._runtime.wait(self._native.groups(topic, timeout))]

    async def pause_group(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Stops deliveries until `resume_group`. Consumers can still settle the records that they have.

        >>> await log.pause_group("jobs", "mailers")
        """
        await self._runtime.wait(self._native.pause_group(topic, group, True, timeout))

    async def resume_group(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Ends a pause.

        >>> await log.resume_group("jobs", "mailers")
        """
        await self._runtime.wait(self._native.pause_group(topic, group, False, timeout))

    async def move_group(
        self, topic: str, group: str, to: int | Literal["first", "next"], *, timeout: Duration | None = None
    ) -> None:
        """Continues at another offset. Every record from there on runs again, and earlier ones are skipped.

        >>> await log.move_group("jobs", "mailers", "first")
        """
        offset = None if to == "first" or to == "next" else to
        await self._runtime.wait(self._native.move_group(topic, group, offset, to == "next", timeout))

    async def delete_group(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Deletes a consumer group. A queue then discards the records that only this one had yet to process.

        >>> await log.delete_group("jobs", "mailers")
        """
        await self._runtime.wait(self._native.delete_group(topic, group, timeout))

    def join(
        self, topic: str, group: str, *, prefetch: int = 16, timeout: Duration | None = None
    ) -> Consumer:
        """Returns a context manager that joins a consumer group, whose consumers share a topic's records.

        A record is delivered to one consumer at a time. If it is not settled in time, or the consumer dies,
        it is redelivered to another one. Leaving the block returns the records that are not settled, and a
        drain of the node ends the iteration.

        :param prefetch: number of records to fetch per request
        :param timeout: stop iterating after this many seconds without a record

        >>> async with log.join("jobs", "mailers") as consumer:
        ...     async for job in consumer:
        ...         async with job:  # acknowledged on exit; retried after an exception
        ...             print(job.record.text, job.tries)
        """
        return Consumer(self, topic, group, prefetch, timeout)

    def worker(
        self,
        topic: str,
        group: str,
        handler: Callable[..., object],
        *,
        concurrency: int = 1,
        time_limit: Duration | None = None,
    ) -> Worker:
        """Returns a context manager that calls ``handler`` with each :class:`Delivery`, concurrently.

        A job is acknowledged when its handler returns, and retried with the backoff after an exception,
        unless the handler has settled it. Its time is extended while the handler runs. Leaving the block
        drains the worker, and so does a drain of the node. :attr:`GroupOptions.member_pending_max` also
        limits the concurrency.

        A handler with a second parameter gets the payload there, as the annotated type. What it returns is
        the result of a job from :meth:`Queue.enqueue`.

        :param time_limit: interrupt a handler after this many seconds, which fails its attempt. If it
            continues, the worker takes no jobs until it ends

        >>> async def send(job): print(job.record.text)
        >>> async with log.worker("jobs", "mailers", send, concurrency=8) as worker:
        ...     await worker.drain()  # or `wait`, to work until the node drains
        """
        return Worker(self, [Lane(handler, topic, group, time_limit, is_queue=False)], concurrency)

    async def dead_records(
        self,
        topic: str,
        group: str,
        offset: int = 0,
        *,
        limit: int | None = None,
        timeout: Duration | None = None,
    ) -> list[DeadLetter]:
        """Returns the dead letters from ``offset`` with their records: all of them, or the first ``limit``.

        >>> [letter.record.text for letter in await log.dead_records("jobs", "mailers")]
        ['seven']
        """
        rows = await self._runtime.wait(self._native.dead_records(topic, group, offset, limit, timeout))
        return [
            DeadLetter(offset, tries, record, *(failure or (None, None, None)))
            for offset, tries, record, failure in rows
        ]

    async def dead_letters(self, topic: str, group: str, *, timeout: Duration | None = None) -> list[int]:
        """Returns the offsets of the dead letters: records that are no longer retried.

        >>> await log.dead_letters("jobs", "mailers")
        [7]
        """
        return await self._runtime.wait(self._native.dead_letters(topic, group, timeout))

    async def retry_dead_letters(
        self, topic: str, group: str, offsets: Iterable[int], *, timeout: Duration | None = None
    ) -> None:
        """Requeues dead letters for delivery, and ignores other offsets, so it is safe to repeat.

        Raises ``GROUP_FULL`` if the consumer group has no room for some.

        >>> await log.retry_dead_letters("jobs", "mailers", [7])
        """
        await self._runtime.wait(self._native.settle_dead_letters(topic, group, [*offsets], True, timeout))

    async def drop_dead_letters(
        self, topic: str, group: str, offsets: Iterable[int], *, timeout: Duration | None = None
    ) -> None:
        """Discards dead letters from a consumer group. The topic keeps the records.

        >>> await log.drop_dead_letters("jobs", "mailers", [7])
        """
        await self._runtime.wait(self._native.settle_dead_letters(topic, group, [*offsets], False, timeout))


class Tail(Stream[Record]):
    """An iterator that follows a topic; see :meth:`Log.tail`."""

    def __init__(
        self, log: Log, topic: str, offset: int | None, only_new: bool, timeout: Duration | None
    ) -> None:
        super().__init__(timeout)
        self._log, self._runtime = log, log._runtime
        self._arguments = topic, offset, bool(only_new)

    async def _open(self) -> _native.Source[Any]:
        return await self._runtime.wait(self._log._native.tail(*self._arguments))


def _row(record: Item) -> _Row:
    if not isinstance(record, tuple):
        return None, record, None
    return (*record, None) if len(record) == 2 else record


def content_of(row: _Row) -> object:
    """Returns what an idempotency key covers of a record."""
    key, value, headers = row
    return encoded(key or b""), encoded(value), dict(headers or {})


def _status(row: _native._StatusRow) -> GroupStatus:
    return GroupStatus(row[0], GroupOptions(*row[1]), *row[2:])


def _topic(row: _native._TopicRow) -> Topic:
    return Topic(row[0], TopicOptions(*row[1]), *row[2:])


def _queue(row: _native._QueueRow) -> QueueStatus:
    return QueueStatus(*row[:3], row[3] and QueueHolder(*row[3]))
