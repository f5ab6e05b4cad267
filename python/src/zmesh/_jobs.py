"""Typed jobs, their results, and periodic jobs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Callable

from . import _native
from ._annotations import checked_reader, is_bytes
from ._log_base import LogBase
from ._time import Duration
from .errors import error_of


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
            raise error_of("INVALID_PAYLOAD", f"the value does not fit its type: {error}") from None

    return convert


@dataclass(frozen=True)
class PeriodicJob:
    """A periodic job and its progress; see :meth:`Log.periodic`."""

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


class Job:
    """A job whose result can be awaited; see :meth:`Log.enqueue`."""

    def __init__(self, log: LogBase, topic: str, id: str) -> None:
        self._log, self._topic = log, topic
        self.id = id
        """The text with which any program gets this job from :meth:`Log.job`."""

    async def result(self, timeout: Duration | None = None, *, into: Any = Any) -> Any:
        """Waits for what the handler has returned, also through retries and outages.

        Raises ``HANDLER_ERROR`` with the last error if the job has become a dead letter, and ``NOT_FOUND``
        if its result has expired.

        :param timeout: raise :class:`DeadlineExceeded` after this time; with 0, check once
        :param into: the type of the result
        """
        read, wait = job_reader(into), float("inf") if timeout is None else timeout
        return read(await self._log._runtime.wait(self._log._jobs(self._topic).result(self.id, wait)))
