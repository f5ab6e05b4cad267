"""`zmesh.aio.Queue`: background jobs that need only a name."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import replace

from ._entries import Text
from ._idempotency import IdempotencyKey, once
from ._job_values import JobState, JobStatus, NewJobs, encode_job, new_batch, new_jobs, status_of
from ._jobs import Job
from ._log import Log, content_of
from ._time import Duration, Moment


class Queue:
    """A queue of jobs, which the first job or worker creates; see :meth:`Node.queue`.

    A job that fails gets the attempts of its :func:`zmesh.handler`, and is then dead until it is requeued.
    """

    def __init__(self, log: Log, name: str) -> None:
        self._log = log
        self.name = name
        """The name of the queue, which is that of its topic."""

    async def enqueue(
        self,
        payload: object = None,
        *,
        id: str | int | uuid.UUID | None = None,
        after: Duration | None = None,
        at: Moment | None = None,
        key: Text | None = None,
        headers: Mapping[str, str] | None = None,
        keep_result: Duration = 3_600,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> Job:
        """Adds a job, and returns once that is durable. The payload is anything that a call takes.

        :param id: the id of the job, which makes it unique: while a job of this queue with that id is
            waiting, running or retrying, the call returns that one. A dead one is replaced
        :param after: delay the job by this many seconds
        :param at: delay it until this time
        :param key: what the limits of :func:`zmesh.handler` count by, such as the tenant
        :param keep_result: how long its result and its status are kept, from a second to a year; with 0,
            neither is stored

        >>> job = await node.queue("thumbnails").enqueue({"file": "cat.png", "width": 640}, after=60)
        """
        new = new_jobs(self.name, [payload], key, headers, keep_result, after, at)
        chosen = str(id) if isinstance(id, (int, uuid.UUID)) else id
        [job] = await self._enqueue(new if id is None else replace(new, id=chosen), idempotency_key, timeout)
        return job

    async def enqueue_many(
        self,
        payloads: Iterable[object],
        *,
        after: Duration | None = None,
        at: Moment | None = None,
        key: Text | None = None,
        headers: Mapping[str, str] | None = None,
        keep_result: Duration = 3_600,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> list[Job]:
        """Adds a job for each payload, in order, with one write: either all are enqueued or none.

        At most 65,536 are allowed, which must fit into one message. The other arguments are
        those of :meth:`enqueue`.

        >>> jobs = await node.queue("thumbnails").enqueue_many(["cat.png", "dog.png"])
        """
        new = new_jobs(self.name, payloads, key, headers, keep_result, after, at)
        return await self._enqueue(new, idempotency_key, timeout)

    async def fan_out(
        self,
        payloads: Iterable[object],
        *,
        then: tuple[str, object],
        key: Text | None = None,
        headers: Mapping[str, str] | None = None,
        keep_result: Duration = 3_600,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> Job:
        """Adds a batch of jobs, and returns the job that follows them.

        The cluster enqueues that job once, when each job of the batch is done, dead or cancelled. Its handler
        gets their results from :meth:`Delivery.batch`. In a handler, use :func:`zmesh.txn.fan_out`, which a
        retry does not repeat. The other arguments are those of :meth:`enqueue`.

        :param then: the queue and the payload of the job that follows

        >>> join = await node.queue("pages").fan_out(range(200), then=("joins", "report.pdf"))
        """
        new = new_batch(self.name, payloads, then, key, headers, keep_result)
        [job] = await self._enqueue(new, idempotency_key, timeout)
        return job

    async def _enqueue(self, new: NewJobs, key: IdempotencyKey | None, timeout: Duration | None) -> list[Job]:
        if key is not None:
            due = new.after, new.at
            delay = [] if due == (None, None) else [[it and float(it) for it in due]]
            follower = [[new.follower[0], content_of(new.follower[1])]] if new.follower else []
            content = ["enqueue", *map(content_of, new.records), *delay, *follower]
            new = replace(new, once=once(key, self.name, content))
        enqueueing = self._log._jobs(self.name, timeout, is_queue=True).enqueue(new.traced())
        queue = new.follower[0] if new.follower else self.name
        return [Job(self._log, queue, *row) for row in await self._log._runtime.wait(enqueueing)]

    def job(self, id: str) -> Job:
        """Returns the job that has this id.

        >>> queue = node.queue("thumbnails")
        >>> job = queue.job((await queue.enqueue("cat.png")).id)
        """
        return Job(self._log, self.name, id)

    async def jobs(self, state: JobState, *, timeout: Duration | None = None) -> AsyncIterator[JobStatus]:
        """Iterates over the jobs in a state. Of those that are done, the newest come first.

        >>> async for job in node.queue("thumbnails").jobs("done"):
        ...     print(job.id, job.result)
        """
        start = None
        while True:
            listing = self._log._jobs(self.name, timeout).list(state, start)
            rows, start = await self._log._runtime.wait(listing)
            for row in rows:
                yield status_of(row)
            if start is None:
                return

    async def periodic(
        self,
        name: str,
        payload: object = None,
        *,
        every: Duration | None = None,
        cron: str | None = None,
        zone: str = "UTC",
        skip_overlap: bool = False,
        timeout: Duration | None = None,
    ) -> bool:
        """Declares a job that the cluster enqueues once for each due time. Returns whether that is a change.

        Every instance of a service can declare it at its start.

        :param cron: five fields, or six with the seconds first, in the IANA time ``zone``
        :param skip_overlap: skip a run while the last one is unfinished

        >>> await node.queue("reports").periodic("nightly", cron="0 3 * * *", zone="Europe/Berlin")
        True
        """
        if (every is None) == (cron is None):
            raise TypeError("give either `every` or `cron`")
        record = None, encode_job(payload), None
        jobs = self._log._jobs(self.name, timeout, is_queue=True)
        declared = jobs.declare(name, record, every, cron or "", str(zone), bool(skip_overlap))
        return await self._log._runtime.wait(declared)
