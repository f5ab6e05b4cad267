"""`zmesh.aio.Queue`: background jobs that need only a name."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping

from ._entries import Text
from ._idempotency import IdempotencyKey, once
from ._jobs import Job, JobState, JobStatus, encode_job, status_of
from ._log import Log, content_of
from ._time import Duration, Moment, seconds, timestamp
from ._tracing import traced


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
        after: Duration | None = None,
        at: Moment | None = None,
        key: Text | None = None,
        headers: Mapping[str, str] | None = None,
        keep_result: Duration = 3_600,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> Job:
        """Adds a job, and returns once that is durable. The payload is anything that a call takes.

        :param after: delay the job by this many seconds
        :param at: delay it until this time
        :param keep_result: how long its result and its status are kept, from a second to a year

        >>> job = await node.queue("thumbnails").enqueue({"file": "cat.png", "width": 640}, after=60)
        """
        [job] = await self.enqueue_many(
            [payload],
            after=after,
            at=at,
            key=key,
            headers=headers,
            keep_result=keep_result,
            idempotency_key=idempotency_key,
            timeout=timeout,
        )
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
        if isinstance(payloads, (str, bytes, bytearray, memoryview, Mapping)):
            raise TypeError(f"payloads must be a list of payloads, not {type(payloads).__name__}")
        if after is not None and at is not None:
            raise TypeError("give either `after` or `at`")
        due = None if after is None else seconds(after), None if at is None else timestamp(at)
        rows = [(key, encode_job(payload), headers) for payload in payloads]
        hashes = None
        if idempotency_key is not None:
            delay = [] if due == (None, None) else [[it and float(it) for it in due]]
            hashes = once(idempotency_key, self.name, ["enqueue", *map(content_of, rows), *delay])
        records = [(key, value, traced(headers)) for _, value, _ in rows]
        jobs = self._log._jobs(self.name, timeout, is_queue=True)
        ids = await self._log._runtime.wait(jobs.enqueue(records, keep_result, hashes, *due))
        return [self.job(id) for id in ids]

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
