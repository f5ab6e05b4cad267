"""A worker: a consumer that runs a handler for each record, several at a time."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import re
import secrets
import socket
import time
from typing import Callable

from . import _native
from ._django import fresh_connections
from ._failures import described, stack_text, traceback_of
from ._group import Delivery
from ._interrupts import Interruptible
from ._job_values import encode_job
from ._jobs import IS_IN_HANDLER, EndlessWaitError
from ._lanes import Lane
from ._log_base import LogBase
from ._tracing import continued
from .errors import Error

_LOG = logging.getLogger("zmesh")


def process_name() -> str:
    """Returns a name by which an operator finds this process. Containers may share the first two parts."""
    host = re.sub(r"[^A-Za-z0-9._-]", "_", socket.gethostname())[:64].strip("._-") or "host"
    return f"{host}-{os.getpid()}-{secrets.token_hex(2)}"


class Worker:
    """Runs a handler for each job; see :meth:`Node.worker` and :meth:`Log.worker`."""

    def __init__(self, log: LogBase, lanes: list[Lane], concurrency: int) -> None:
        if concurrency < 1:
            raise ValueError(f"concurrency must be at least 1, not {concurrency}")
        if not lanes:
            raise TypeError("a worker needs a handler")
        lanes = [*lanes, *(hook for lane in lanes for hook in lane.hooks())]
        topics = [lane.topic for lane in lanes]
        if twice := [it for it in topics if topics.count(it) > 1]:
            raise ValueError(f"the queue {twice[0]} has two handlers")
        if not log._runtime.is_async and any(inspect.iscoroutinefunction(it.handler) for it in lanes):
            raise TypeError("an `async` function cannot be used here: use zmesh.aio")
        self._log, self._runtime = log, log._runtime
        self._lanes, self._concurrency = lanes, concurrency
        self._place = lanes[0].topic, lanes[0].group or "", ""
        self._native: _native.Worker | None = None
        self._present: Callable[[Delivery], object] = lambda job: job
        """Gives a job the class that the handler expects."""
        self._name = self._crash = ""
        """Its name, and how the process that had that name before has died."""
        self._supervisor: _native.Supervisor | None = None
        self._observe: Callable[[str], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        """Surrounds each job, and gets its description."""
        self._own_servers = concurrency
        """`zmesh-worker` sets these five, and runs the remaining server on its main thread."""
        self._servers: list[object] = []
        """The threads or tasks, which an event loop references only weakly."""
        self._loans: dict[int, tuple[_native.Loan, Interruptible, Lane]] = {}
        self._handling: set[object] = set()
        """The threads or tasks that run a handler."""

    async def __aenter__(self) -> Worker:
        if self._native:
            raise RuntimeError("this worker has already started")
        name = self._name or (process_name() if self._lanes[0].is_queue else "")
        self._place = self._log._claim_name(*self._place[:2], self, name)
        try:
            self._jobs = [self._log._jobs(it.topic, is_queue=it.is_queue) for it in self._lanes]
            lanes = [
                (jobs, it.group, it.time_limit, it.priority, it.policy)
                for jobs, it in zip(self._jobs, self._lanes)
            ]
            log, name = self._log._native, self._place[2]
            started = _native.TopicJobs.worker(
                log, lanes, name, self._concurrency, self._supervisor, self._crash
            )
            native = await self._runtime.wait(started)
        except BaseException:
            self._log._free_name(self._place)
            raise
        self._native = native
        self._servers = [self._runtime.spawn(self._serve(native)) for _ in range(self._own_servers)]
        is_limited = any(it.time_limit for it in self._lanes)
        self._watcher = is_limited and self._runtime.spawn(self._watch(native))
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

    async def drain(self) -> None:
        """Starts no more jobs, and waits for those that run. In a handler, it does not wait."""
        drained = self._started().drain()
        if self._waits_for_caller():
            drained.cancel()
        else:
            await self._runtime.wait(drained)

    def _started(self) -> _native.Worker:
        if not self._native:
            raise RuntimeError("use the worker as a context manager: `with node.worker(...) as worker`")
        return self._native

    def _waits_for_caller(self) -> bool:
        return self._runtime.caller() in self._handling

    async def _serve(self, native: _native.Worker) -> None:
        while lent := await self._runtime.wait(native.next()):
            (delivery, loan, number, lane), block = lent, Interruptible(self._runtime.is_async)
            self._loans[number] = loan, block, self._lanes[lane]
            try:
                job = Delivery(self._log, delivery)
                if not delivery.is_lost():
                    await self._runtime.isolate(self._handle(job, lane, block, loan))
            finally:
                self._loans.pop(number, None)
                loan.end()

    async def _watch(self, native: _native.Worker) -> None:
        """Interrupts each handler at its time limit."""
        while number := await self._runtime.wait(native.overdue()):
            if not (overdue := self._loans.get(number)):
                continue
            loan, block, lane = overdue
            loan.set_traceback(stack_text(block.stack()))
            block.interrupt()
            _LOG.error("a job of %s has exceeded its time limit", lane.topic)

    async def _call(self, job: Delivery, lane: Lane) -> object:
        result = lane.handler(self._present(job), *lane.arguments(job.record))
        if inspect.isawaitable(result):
            result = await result
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("the handler of a worker must not be a generator, whose body would not run")
        return result

    async def _run(self, job: Delivery, name: str, lane: Lane, block: Interruptible) -> object:
        """Calls the handler in its surroundings, and buries the job after a fatal error."""
        IS_IN_HANDLER.set(True)  # Each job has a context of its own.
        try:
            async with fresh_connections(self._runtime.is_async):
                with self._observe(name), continued(job.record.headers), block:
                    return await self._call(job, lane)
        except BaseException as error:
            if isinstance(error, (EndlessWaitError, lane.fatal)) and not job._settled:
                await job._settle(job._native.fail(described(error), traceback_of(error), True))
            raise

    async def _complete(self, job: Delivery, jobs: _native.TopicJobs, result: object) -> None:
        """Stores the result, if the producer wants it and the handler has not rejected the job."""
        wants_result = job._native.wants_result()
        if wants_result is None or (job._has_verdict and not job._is_acknowledged):
            return
        is_stored = job._has_result and job._settled
        try:
            encoded = encode_job(result) if wants_result and not is_stored else None
        except Exception as error:  # Another attempt would only repeat the job's effects.
            if not job._settled:
                await job.bury(f"the job has run, but its result cannot be stored: {error}")
            raise
        if job._settled:
            await self._runtime.wait(jobs.finish(job._native, encoded))
        else:
            await job._settle(jobs.complete(job._native, encoded or b""))

    async def _handle(self, job: Delivery, lane: int, block: Interruptible, loan: _native.Loan) -> None:
        """Runs the handler. Whatever it raises fails only this job."""
        caller = job._receiver = self._runtime.caller()
        has_run = False
        name = f"job {job.id} of {self._lanes[lane].topic}"
        began = time.perf_counter()
        self._handling.add(caller)
        try:
            async with job:
                try:
                    result = await self._run(job, name, self._lanes[lane], block)
                finally:
                    loan.note_return()
                has_run = True
                await self._complete(job, self._jobs[lane], result)
            _LOG.info("%s ran for %.3f s in attempt %d", name, time.perf_counter() - began, job.tries)
        except BaseException as error:
            if self._runtime.is_async and isinstance(error, (KeyboardInterrupt, GeneratorExit)):
                raise  # It is meant for the event loop.
            if has_run and isinstance(error, Error):
                _LOG.warning("%s has run, but its result or acknowledgement may be lost: %s", name, error)
            else:
                _LOG.exception("%s failed in attempt %d", name, job.tries)
        finally:
            self._handling.discard(caller)
