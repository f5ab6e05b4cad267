"""The handle of a job: its status and its result."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from ._job_values import BatchProgress, JobStatus, job_reader, status_of, statuses_of
from ._log_base import LogBase
from ._time import Duration

IS_IN_HANDLER = ContextVar("zmesh_is_in_job_handler", default=False)


class EndlessWaitError(RuntimeError):
    """A handler was about to wait for another job without a limit. No retry would change that."""


class Job:
    """A job, which any program can await, inspect or cancel; see :meth:`Queue.enqueue`."""

    def __init__(self, log: LogBase, topic: str, id: str, is_duplicate: bool = False) -> None:
        self._log, self._topic = log, topic
        self.id = id
        """The text with which any program gets this job from :meth:`Queue.job`."""
        self.is_duplicate = is_duplicate
        """Whether `enqueue` has found an unfinished job with its ``id``, and so has added none."""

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
                "left to run that job. Enqueue the next step with `fan_out(..., then=)`, or pass `timeout`"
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

    async def stop(self, *, timeout: Duration | None = None) -> bool:
        """Cancels the job, even if it is running. Returns False if it is done.

        Its handler is not interrupted. It can no longer commit, and sees :attr:`Delivery.lost` within four
        seconds.

        >>> job = await node.queue("mails").enqueue("ada@example.com")
        >>> await job.stop()
        True
        """
        return await self._log._runtime.wait(self._log._jobs(self._topic, timeout).stop(self.id))

    async def progress(self, *, timeout: Duration | None = None) -> BatchProgress:
        """Counts the jobs of the batch that this job follows; see :meth:`Queue.fan_out`.

        >>> join = await node.queue("pages").fan_out([1, 2, 3], then=("joins", "report.pdf"))
        >>> (await join.progress()).total
        3
        """
        counts = await self._log._runtime.wait(self._log._jobs(self._topic, timeout).progress(self.id))
        return BatchProgress(*counts)

    async def batch(self, *, into: Any = Any, timeout: Duration | None = None) -> list[JobStatus]:
        """Returns the status of each job of that batch, in the order of their payloads.

        :param into: the type of their results

        >>> join = await node.queue("pages").fan_out([1, 2, 3], then=("joins", "report.pdf"))
        >>> [page.payload for page in await join.batch()]
        [1, 2, 3]
        """
        rows = await self._log._runtime.wait(self._log._jobs(self._topic, timeout).batch(self.id))
        return statuses_of(rows, into)

    async def requeue(self, *, timeout: Duration | None = None) -> bool:
        """Has a dead job run again with all its attempts, or a retrying one now. Returns False for any other.

        >>> job = await node.queue("mails").enqueue("ada@example.com")
        >>> await job.requeue()
        False
        """
        return await self._log._runtime.wait(self._log._jobs(self._topic, timeout).requeue(self.id))
