"""Lets one implementation serve both the blocking and the asyncio API.

Everything above the sockets is written once, as coroutines that wait only through a `Runtime`. With `Loop`
they are ordinary asyncio coroutines. With `Threads` every wait blocks, so a coroutine runs to completion
without suspending, and `run` returns its result like a plain function.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import queue
import re
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Callable, Protocol, TypeVar

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")

T = TypeVar("T")
Job = Coroutine[Any, Any, None]


class Signal(Protocol):
    """A one-time event. `set` may be called from any thread."""

    def set(self) -> None:
        """Sets the event."""

    async def wait(self, timeout: float) -> bool:
        """Waits up to ``timeout`` seconds, and returns whether the event is set."""


class Runtime(Protocol):
    """Defines how to wait and where handlers run."""

    is_async: bool

    async def wait(self, future: Future[T]) -> T:
        """Waits for the result of ``future``, which must enforce its own deadline."""

    async def call(self, function: Callable[[], None]) -> None:
        """Runs a function that may block."""

    def signal(self) -> Signal:
        """Creates an event."""

    def spawn(self, job: Job) -> None:
        """Runs a long-lived background job. May be called from any thread."""

    def handle(self, job: Job) -> None:
        """Runs the handlers of one peer. May be called from any thread."""

    def close(self) -> None:
        """Stops the workers once they are idle."""


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that uses `Threads`, and therefore never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError("an `async` function cannot be used here: use zmesh.aio")


class _Event:
    def __init__(self) -> None:
        self._event = threading.Event()
        self.set = self._event.set

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(timeout)


class Threads:
    """The runtime of the blocking API."""

    is_async = False

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._started = 0
        self._idle = threading.Semaphore(0)
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()

    async def wait(self, future: Future[T]) -> T:
        """Blocks this thread."""
        return future.result()

    async def call(self, function: Callable[[], None]) -> None:
        """Runs the function on the calling thread."""
        function()

    def signal(self) -> Signal:
        """Creates an event backed by `threading.Event`."""
        return _Event()

    def spawn(self, job: Job) -> None:
        """Runs the job on a new daemon thread."""
        threading.Thread(target=run, args=(job,), name="zmesh background", daemon=True).start()

    def handle(self, job: Job) -> None:
        """Queues the job for a worker thread."""
        self._jobs.put(job)
        if not self._idle.acquire(blocking=False) and self._started < self._workers:
            self._started += 1
            threading.Thread(target=self._work, name="zmesh handler", daemon=True).start()

    def _work(self) -> None:
        while True:
            job = self._jobs.get()
            if job is None:
                return
            run(job)
            self._idle.release()

    def close(self) -> None:
        """Stops the workers after the queued jobs have run."""
        for _ in range(self._started):
            self._jobs.put(None)


class _LoopEvent:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._event, self._loop = asyncio.Event(), loop

    def set(self) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed, so there is no waiter.
            self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, timeout: float) -> bool:
        try:
            return await asyncio.wait_for(self._event.wait(), timeout)
        except asyncio.TimeoutError:
            return False


class Loop:
    """The runtime of the asyncio API. Must be created inside a running event loop."""

    is_async = True

    def __init__(self) -> None:
        try:
            self._loop = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError("create a zmesh.aio.Node inside a coroutine, or use zmesh.Node") from None
        self._tasks: set[asyncio.Task[None]] = set()

    async def wait(self, future: Future[T]) -> T:
        """Awaits the future. It may be shared, so cancelling this task does not cancel it."""
        wrapped = asyncio.wrap_future(future)
        # Retrieve a late exception, so that asyncio does not warn if this task was cancelled.
        wrapped.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(wrapped)

    async def call(self, function: Callable[[], None]) -> None:
        """Runs the function on an executor thread."""
        await self._loop.run_in_executor(None, function)

    def signal(self) -> Signal:
        """Creates an event backed by `asyncio.Event`."""
        return _LoopEvent(self._loop)

    def spawn(self, job: Job) -> None:
        """Runs the job as a task."""
        try:
            self._loop.call_soon_threadsafe(self._start, job)
        except RuntimeError:
            job.close()  # The loop is closed.

    handle = spawn

    def _start(self, job: Job) -> None:
        task = self._loop.create_task(job)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def close(self) -> None:
        """Does nothing: tasks finish on their own."""


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Returns a blocking version of ``method``, for an object whose ``_inner`` is the asyncio object."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._inner, *args, **kwargs))

    return _described(call, method)


def wrapping(
    method: Callable[Concatenate[Any, P], Any], kind: Callable[[Any], T]
) -> Callable[Concatenate[Any, P], T]:
    """Returns a version of ``method`` that wraps its result in the blocking counterpart ``kind``."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return kind(method(self._inner, *args, **kwargs))

    described = _described(call, method)
    shown = inspect.signature(method).replace(return_annotation=kind)
    described.__signature__ = shown  # type: ignore[attr-defined]
    return described


def arguments_of(
    method: Callable[Concatenate[Any, P], Any],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Returns a decorator that gives a function the signature of ``method``."""

    def decorate(function: Callable[..., None]) -> Callable[Concatenate[Any, P], None]:
        return _described(function, method)

    return decorate


F = TypeVar("F", bound=Callable[..., Any])


def _described(call: F, method: Any) -> F:
    call.__name__, call.__qualname__ = method.__name__, method.__qualname__
    call.__annotations__ = method.__annotations__
    call.__doc__ = plain(method.__doc__)
    call.__wrapped__ = method  # type: ignore[attr-defined]
    return call


def plain(text: str | None) -> str:
    """Converts a docstring of the asyncio API for the blocking API."""
    text = re.sub(r"\(await ((?:[^()]|\([^()]*\))*)\)\.", r"\1.", text or "")
    return text.replace("async ", "").replace("await ", "").replace("zmesh.aio.", "zmesh.")
