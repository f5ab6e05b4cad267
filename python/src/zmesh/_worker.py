"""A worker: a consumer that runs a handler for each record, several at a time."""

from __future__ import annotations

import asyncio
import inspect
import logging
from typing import TYPE_CHECKING, Callable

from . import txn
from ._annotations import payload_annotation
from ._group import Delivery
from ._interrupts import Interruptible
from ._jobs import encode_job, job_reader
from ._log_base import LogBase
from ._time import Duration, seconds
from ._tracing import continued
from .errors import Error, error_of

if TYPE_CHECKING:
    from . import _native

_LOG = logging.getLogger("zmesh")
_HUNG_PER_HANDLER = 16
"""With this many hung threads for each that works, the worker ends, so that its process is restarted."""


class Worker:
    """A consumer that runs a handler for each record; see :meth:`Log.worker`."""

    def __init__(
        self,
        log: LogBase,
        topic: str,
        group: str,
        handler: Callable[..., object],
        concurrency: int,
        time_limit: Duration | None = None,
    ) -> None:
        if time_limit is not None and not seconds(time_limit) > 0:
            raise ValueError(f"a time limit must be above 0, not {time_limit}")
        if concurrency < 1:
            raise ValueError(f"concurrency must be at least 1, not {concurrency}")
        if inspect.iscoroutinefunction(handler) and not log._runtime.is_async:
            raise TypeError("an `async` function cannot be used here: use zmesh.aio")
        self._log, self._runtime = log, log._runtime
        self._place, self._handler, self._concurrency = (topic, group, ""), handler, concurrency
        self._native: _native.Worker | None = None
        self._read = job_reader(payload_annotation(handler)) if _takes_payload(handler) else None
        self._present: Callable[[Delivery], object] = lambda job: job
        """Gives a job the class that the handler expects."""
        self._time_limit = time_limit
        self._servers: dict[int, object] = {}
        """The threads or tasks, which an event loop references only weakly."""
        self._loans: dict[int, tuple[_native.Loan, Interruptible]] = {}
        self._error: Error | None = None
        self._handling: set[object] = set()
        """The threads or tasks that run a handler."""

    async def __aenter__(self) -> Worker:
        if self._native:
            raise RuntimeError("this worker has already started")
        self._place = self._log._claim_name(*self._place[:2], self)
        try:
            native = await self._runtime.wait(
                self._log._native.worker(*self._place, self._concurrency, self._time_limit)
            )
        except BaseException:
            self._log._free_name(self._place)
            raise
        self._native = native
        self._jobs, self._error = self._log._jobs(self._place[0]), None
        self._servers = {
            -it: self._runtime.spawn(self._serve(native, -it)) for it in range(self._concurrency)
        }
        self._watcher = self._time_limit and self._runtime.spawn(self._watch(native))
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        # A second Ctrl-C, which asyncio turns into a cancellation, ends the drain that the first started.
        is_interrupt = isinstance(error, (KeyboardInterrupt, asyncio.CancelledError))
        try:
            if not (is_interrupt and self._log._node.draining):
                await self.drain()
        finally:
            self._started().leave(0).cancel()
            self._native = None
            self._log._free_name(self._place)

    async def wait(self) -> None:
        """Waits until the worker or its node has drained. Raises the error that ended it, if any."""
        await self._runtime.wait(self._started().wait())
        if self._error:
            raise self._error

    async def drain(self) -> None:
        """Starts no more jobs, and waits for those that run. In a handler, it does not wait."""
        drained = self._started().drain()
        if self._waits_for_caller():
            drained.cancel()
        else:
            await self._runtime.wait(drained)

    def _started(self) -> _native.Worker:
        if not self._native:
            raise RuntimeError("use the worker as a context manager: `with log.worker(...) as worker`")
        return self._native

    def _waits_for_caller(self) -> bool:
        return self._runtime.caller() in self._handling

    async def _serve(self, native: _native.Worker, server: int) -> None:
        while lent := await self._runtime.wait(native.next()):
            (delivery, loan, number), block = lent, Interruptible(self._runtime.is_async)
            self._loans[number] = loan, block
            try:
                if not (self._time_limit and delivery.is_lost()):
                    await self._runtime.isolate(self._handle(delivery, block))
            finally:
                loan.end()
            if not self._loans.pop(number, None):  # The watcher has started a successor.
                self._servers.pop(server, None)
                return

    async def _watch(self, native: _native.Worker) -> None:
        """Interrupts each handler at its time limit. It may never notice, so another takes its place."""
        while number := await self._runtime.wait(native.overdue()):
            if not (overdue := self._loans.pop(number, None)):
                continue
            _LOG.error("a job of %s/%s has exceeded its time limit", *self._place[:2])
            overdue[1].interrupt()
            if len(self._servers) > _HUNG_PER_HANDLER * self._concurrency:
                self._error = error_of("HANDLER_ERROR", "too many handlers hang: restart the process")
                _LOG.error("the worker of %s/%s ends: %s", *self._place[:2], self._error)
                native.drain().cancel()
            self._servers[number] = self._runtime.spawn(self._serve(native, number))
            overdue[0].end()

    async def _call(self, job: Delivery) -> object:
        result = self._handler(self._present(job), *([self._read(job.record.value)] if self._read else []))
        if inspect.isawaitable(result):
            result = await result
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("the handler of a worker must not be a generator, whose body would not run")
        return result

    async def _complete(self, job: Delivery, result: object) -> None:
        """Stores the result, if the producer wants it and the handler has not rejected the job."""
        if not (wanted := job._native.result_key()) or job._has_verdict:
            return
        if not job.processed:
            try:
                encoded = encode_job(result)
            except Exception as error:  # Another attempt would only repeat the job's effects.
                await job.bury(f"the job has run, but its result cannot be stored: {error}")
                raise
            await job._settle(self._jobs.complete(job._native, encoded))
        elif not job._has_result:
            key, ttl = wanted
            await self._log._node.kv.transact(
                [txn.set(key, encode_job(result), ttl=ttl)], when=[txn.absent(key)] if result is None else []
            )

    async def _handle(self, delivery: _native.Delivery, block: Interruptible) -> None:
        """Runs the handler. Whatever it raises fails only this job."""
        job, caller, has_run = Delivery(self._runtime, delivery), self._runtime.caller(), False
        self._handling.add(caller)
        try:
            async with job:
                with continued(job.record.headers), block:
                    result = await self._call(job)
                has_run = True
                await self._complete(job, result)
        except BaseException as error:
            if self._runtime.is_async and isinstance(error, (KeyboardInterrupt, GeneratorExit)):
                raise  # It is meant for the event loop.
            name = f"job {job.record.offset} of {'/'.join(self._place[:2])}"
            if has_run and isinstance(error, Error):
                _LOG.warning("%s was not acknowledged, and may be repeated: %s", name, error)
            else:
                _LOG.exception("%s failed in attempt %d", name, job.tries)
        finally:
            self._handling.discard(caller)


def _takes_payload(handler: Callable[..., object]) -> bool:
    """Whether a handler needs a second argument."""
    try:
        inspect.signature(handler).bind(None)
    except TypeError:
        return True
    except ValueError:  # A built-in function may have no signature.
        return False
    return False
