"""The payloads of jobs, the arguments that enqueue them, and what describes them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Callable, Literal, Optional

from . import _native
from ._annotations import checked_reader, is_bytes
from ._entries import Text
from ._time import Duration, Moment, seconds, timestamp
from ._tracing import traced
from .errors import Error, _error_of

JobState = Literal["waiting", "running", "retrying", "done", "dead", "cancelled"]
NewRecord = tuple[Optional[Text], bytes, Optional[Mapping[str, str]]]


def encode_job(payload: object) -> bytes:
    """Returns the value of a record for a typed handler. It takes any payload that a call takes."""
    return _native.encode_job(payload)


def job_reader(annotation: Any) -> Callable[[bytes], Any]:
    """Returns what converts a payload or a result to a type."""
    read, as_value = checked_reader(annotation), not is_bytes(annotation)

    def convert(data: bytes) -> Any:
        value = _native.decode_job(data, as_value)
        try:
            return read(value)
        except ValueError as error:
            raise _error_of("INVALID_PAYLOAD", f"the value does not fit its type: {error}") from None

    return convert


@dataclass(frozen=True)
class PeriodicJob:
    """A periodic job and its progress; see :meth:`Queue.periodic`."""

    name: str
    every: float | None
    cron: str | None
    zone: str | None
    skip_overlap: bool
    next: float | None
    """The next due time, in seconds since the Unix epoch."""
    runs: int
    missed: int
    """The due times that passed during an outage, or while the topic or the store was full."""
    skipped: int
    """The due times at which the last run was unfinished."""


@dataclass(frozen=True)
class JobStatus:
    """What a job is doing, or what has become of it; see :meth:`Job.status`."""

    id: str
    state: JobState
    tries: int
    """The number of attempts so far, including one that is running."""
    time: float | None
    """In seconds since the Unix epoch: when it has become due or will, has started, or has ended."""
    worker: str | None
    """The worker that runs it, or that has finished it."""
    error: str | None
    """Why the last attempt has failed, until the job is done; then why its result was not stored."""
    traceback: str | None
    payload: Any
    """None if the job has ended and its record, with key and headers, is larger than 1 KiB."""
    result: Any
    enqueued: float | None = None
    """When it entered its queue, or until then when it was committed."""
    started: float | None = None
    """When the attempt started that is running, or that has finished the job."""


@dataclass(frozen=True)
class BatchProgress:
    """How many jobs of a batch are in each state; see :meth:`Job.progress`."""

    total: int
    waiting: int
    running: int
    retrying: int
    done: int
    dead: int
    cancelled: int


@dataclass(frozen=True)
class DeadJob:
    """The job for which the hook ``on_dead`` runs; see :attr:`Delivery.dead`."""

    id: str
    error: str
    """Why its last attempt has failed."""


@dataclass(frozen=True)
class NewJobs:
    """The arguments of one call that enqueues."""

    queue: str
    records: list[NewRecord]
    keep_result: Duration
    after: float | None = None
    at: float | None = None
    id: str | None = None
    follower: tuple[str, NewRecord] | None = None
    """The queue and the record of the job that follows them."""
    once: tuple[int, int] | None = None

    def traced(self) -> NewJobs:
        """Has the jobs continue the current trace."""
        records: list[NewRecord] = [(key, value, traced(headers)) for key, value, headers in self.records]
        follower = self.follower and (self.follower[0], (*self.follower[1][:2], traced(self.follower[1][2])))
        return replace(self, records=records, follower=follower)


def new_jobs(
    queue: str,
    payloads: Iterable[object],
    key: Text | None,
    headers: Mapping[str, str] | None,
    keep_result: Duration,
    after: Duration | None = None,
    at: Moment | None = None,
) -> NewJobs:
    """Checks and encodes the arguments."""
    if isinstance(payloads, (str, bytes, bytearray, memoryview, Mapping)):
        raise TypeError(f"payloads must be a list of payloads, not {type(payloads).__name__}")
    if after is not None and at is not None:
        raise TypeError("give either `after` or `at`")
    records: list[NewRecord] = [(key, encode_job(payload), headers) for payload in payloads]
    due = None if after is None else seconds(after), None if at is None else timestamp(at)
    return NewJobs(queue, records, seconds(keep_result), *due)


def new_batch(
    queue: str,
    payloads: Iterable[object],
    then: tuple[str, object],
    key: Text | None,
    headers: Mapping[str, str] | None,
    keep_result: Duration,
) -> NewJobs:
    """Like `new_jobs`, with the job that follows them."""
    if not (isinstance(then, tuple) and len(then) == 2 and isinstance(then[0], str)):
        raise TypeError(f'`then` must be a queue and a payload, such as ("joins", 7), not {then!r}')
    follower = then[0], (key, encode_job(then[1]), headers)
    return replace(new_jobs(queue, payloads, key, headers, keep_result), follower=follower)


def status_of(row: _native._JobRow, read: Callable[[bytes], Any] | None = None) -> JobStatus:
    """Converts a status of the extension module. ``read`` converts its result."""
    (id, state, tries, worker, error, traceback), (time, enqueued, started), (payload, result) = row
    value = read(result) if read and result is not None else _shown(result)
    return JobStatus(
        id, state, tries, time, worker, error, traceback, _shown(payload), value, enqueued, started
    )


def statuses_of(rows: Iterable[_native._JobRow], into: Any) -> list[JobStatus]:
    """Converts the jobs of a batch."""
    read = None if into is Any else job_reader(into)
    return [status_of(row, read) for row in rows]


def _shown(data: bytes | None) -> Any:
    try:
        return None if data is None else _native.decode_job(data, True)
    except Error:  # A record can have any bytes.
        return data
