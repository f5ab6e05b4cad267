"""A worker: a consumer that runs a handler for each record, several at a time."""

from __future__ import annotations

import asyncio
import inspect
import logging
from typing import TYPE_CHECKING, Any, Callable

from ._group import Delivery
from .errors import Error

if TYPE_CHECKING:
    from . import _native
    from ._log import Log

_LOG = logging.getLogger("zmesh")


class Worker:
    """A consumer that runs a handler for each record; see :meth:`Log.worker`."""

    def __init__(
        self, log: Log, topic: str, group: str, handler: Callable[[Any], object], concurrency: int
    ) -> None:
        if concurrency < 1:
            raise ValueError(f"concurrency must be at least 1, not {concurrency}")
        if inspect.iscoroutinefunction(handler) and not log._runtime.is_async:
            raise TypeError("an `async` function cannot be used here: use zmesh.aio")
        self._log, self._runtime = log, log._runtime
        self._place, self._handler, self._concurrency = (topic, group, ""), handler, concurrency
        self._native: _native.Worker | None = None
        self._servers: list[object] = []
        """The threads or tasks, which an event loop references only weakly."""
        self._handling: set[object] = set()
        """The threads or tasks that run a handler."""

    async def __aenter__(self) -> Worker:
        if self._native:
            raise RuntimeError("this worker has already started")
        self._place = self._log._claim_name(*self._place[:2], self)
        try:
            native = await self._runtime.wait(self._log._native.worker(*self._place, self._concurrency))
        except BaseException:
            self._log._free_name(self._place)
            raise
        self._native = native
        self._servers = [self._runtime.spawn(self._serve(native)) for _ in range(self._concurrency)]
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
            raise RuntimeError("use the worker as a context manager: `with log.worker(...) as worker`")
        return self._native

    def _waits_for_caller(self) -> bool:
        return self._runtime.caller() in self._handling

    async def _serve(self, native: _native.Worker) -> None:
        while lent := await self._runtime.wait(native.next()):
            delivery, loan = lent
            try:
                await self._runtime.isolate(self._handle(delivery))
            finally:
                loan.end()

    async def _handle(self, delivery: _native.Delivery) -> None:
        """Runs the handler. Whatever it raises fails only this job."""
        job, caller, has_run = Delivery(self._runtime, delivery), self._runtime.caller(), False
        self._handling.add(caller)
        try:
            async with job:
                result = self._handler(job)
                if inspect.isawaitable(result):
                    result = await result
                if inspect.isgenerator(result) or inspect.isasyncgen(result):
                    raise TypeError(
                        "the handler of a worker must not be a generator, whose body would not run"
                    )
                has_run = True
        except BaseException as error:
            if self._runtime.is_async and isinstance(error, (KeyboardInterrupt, GeneratorExit)):
                raise  # It is meant for the event loop.
            if has_run and isinstance(error, Error):
                _LOG.warning("job %d was not acknowledged, and may be repeated: %s", job.record.offset, error)
            else:
                _LOG.exception("job %d failed in attempt %d", job.record.offset, job.tries)
        finally:
            self._handling.discard(caller)
