"""Typed jobs, their status and results, and periodic jobs."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Callable, Literal

from . import _native
from ._annotations import checked_reader, is_bytes
from ._log_base import LogBase
from ._time import Duration
from .errors import Error, _error_of

JobState = Literal["waiting", "running", "retrying", "done", "dead", "cancelled"]

IS_IN_HANDLER = ContextVar("zmesh_is_in_job_handler", default=False)


class EndlessWaitError(RuntimeError):
    """A handler was about to wait for another job without a limit. No retry would change that."""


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
    """In seconds since the Unix epoch: when it has become due or will, has started, died or was cancelled."""
    worker: str | None
    """The worker that runs it."""
    error: str | None
    """Why the last attempt has failed, until the job is done."""
    traceback: str | None
    payload: Any
    """None once the queue has discarded the job."""
    result: Any


def status_of(row: _native._JobRow) -> JobStatus:
    """Converts a status of the extension module."""
    return JobStatus(*row[:7], _shown(row[7]), _shown(row[8]))


def _shown(data: bytes | None) -> Any:
    try:
        return None if data is None else _native.decode_job(data, True)
    except Error:  # A record can have any bytes.
        return data


class Job:
    """A job, which any program can await, inspect or cancel; see :meth:`Queue.enqueue`."""

    def __init__(self, log: LogBase, topic: str, id: str) -> None:
        self._log, self._topic = log, topic
        self.id = id
        """The text with which any program gets this job from :meth:`Queue.job`."""

    async def result(self, timeout: Duration | None = None, *, into: Any = Any) -> Any:
        """Waits for what the handler has returned, also through retries and outages.

        Raises ``HANDLER_ERROR`` with the last error if the job is dead, and ``NOT_FOUND`` if it was
        cancelled, or its result has expired or found no room in the store.

        :param timeout: raise :class:`DeadlineExceeded` after this time; with 0, check once. The handler of
            another job must give one
        :param into: the type of the result
        """
        if timeout is None and IS_IN_HANDLER.get():
            raise EndlessWaitError(
                "a handler must not wait for another job without a timeout: once all workers wait, none is "
                "left to run that job. Enqueue the next step as a job, or pass `timeout`"
            )
        read, wait = job_reader(into), float("inf") if timeout is None else timeout
        return read(await self._log._runtime.wait(self._log._jobs(self._topic).result(self.id, wait)))

    async def status(self, *, timeout: Duration | None = None) -> JobStatus:
        """Returns its state, attempts, result or error. Raises ``NOT_FOUND`` once its result has expired.

        >>> job = await node.queue("mails").enqueue("ada@example.com", after=60)
        >>> (await job.status()).state
        'waiting'
        """
        return status_of(await self._log._runtime.wait(self._log._jobs(self._topic, timeout).status(self.id)))

    async def cancel(self, *, timeout: Duration | None = None) -> bool:
        """Cancels the job, unless it is running or done. Returns whether no attempt starts or commits.

        >>> job = await node.queue("mails").enqueue("ada@example.com", after=60)
        >>> await job.cancel()
        True
        """
        return await self._log._runtime.wait(self._log._jobs(self._topic, timeout).cancel(self.id))

    async def requeue(self, *, timeout: Duration | None = None) -> bool:
        """Has a dead job run again, with all its attempts. Returns False if it is not dead.

        >>> job = await node.queue("mails").enqueue("ada@example.com")
        >>> await job.requeue()
        False
        """
        return await self._log._runtime.wait(self._log._jobs(self._topic, timeout).requeue(self.id))
