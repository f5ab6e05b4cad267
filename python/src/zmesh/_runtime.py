"""Lets one implementation serve both the blocking and the asyncio API.

Every operation is written once, as a coroutine that waits only through a `Runtime`. With `Loop` it is an
ordinary asyncio coroutine. With `Threads` every wait blocks, so the coroutine runs to completion without
suspending, and `run` returns its result like a plain function.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import contextvars
import inspect
import itertools
import os
import re
import threading
import time
import weakref
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Callable, Protocol, TypeVar

from . import _greenlets
from ._native import Operation, Wakeups
from .errors import Error

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")

T = TypeVar("T")


class Runtime(Protocol):
    """Defines how to wait."""

    is_async: bool

    async def wait(self, operation: Operation[T]) -> T:
        """Runs an operation. Cancelling or interrupting the caller drops the Rust future."""

    def caller(self) -> object:
        """Identifies the thread or task that a wait would suspend."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> object:
        """Runs a coroutine in a new thread or task, for as long as the result is referenced."""

    async def isolate(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine in a copy of the context. If it cancels itself, the caller continues."""


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that uses `Threads`, and therefore never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError("an `async` function cannot be used here: use zmesh.aio")


def wait(operation: Operation[T]) -> T:
    """Blocks this thread or greenlet until the operation is complete."""
    if wait_read := _greenlets.reader():
        return _greenlets.wait(operation, wait_read)
    return operation.wait(threading.get_ident() == threading.main_thread().ident)


def start_thread(name: str, work: Callable[[], object]) -> None:
    """Starts a thread, or a greenlet in its place, that does not delay the exit of the process."""
    process = os.getpid()

    def run_work() -> None:
        try:
            work()
        except Error:
            if os.getpid() == process:  # A fork copies greenlets, and those copies end.
                raise

    if _greenlets.library():
        # A `Thread` would switch greenlets, which a signal handler cannot do, and would fail in a fork.
        _thread.start_new_thread(run_work, ())
    else:
        threading.Thread(target=run_work, name=f"zmesh {name}", daemon=True).start()


class Threads:
    """The runtime of the blocking API."""

    is_async = False

    async def wait(self, operation: Operation[T]) -> T:
        """Blocks this thread."""
        return wait(operation)

    def caller(self) -> object:
        """Returns this thread's id."""
        return threading.get_ident()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> object:
        """Starts a thread."""
        start_thread("worker", lambda: run(coroutine))
        return coroutine

    async def isolate(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs it on this thread, which cannot be cancelled."""
        contextvars.copy_context().run(run, coroutine)


class Loop:
    """The runtime of the asyncio API. It waits on whichever event loop is running."""

    is_async = True

    async def wait(self, operation: Operation[T]) -> T:
        """Polls the operation from the calling task, whenever it can make progress."""
        loop = asyncio.get_running_loop()
        waiters = _WAITERS.get(loop) or _WAITERS.setdefault(loop, _Waiters(loop))
        token, wakeups = next(waiters.tokens), waiters.wakeups
        result = operation.poll(wakeups, token)
        try:
            while result is wakeups:
                woken = waiters.futures[token] = loop.create_future()
                await woken
                result = operation.poll(wakeups, token)
        except BaseException:
            operation.cancel()
            raise
        finally:
            waiters.futures.pop(token, None)
        return result  # type: ignore[return-value]

    def caller(self) -> object:
        """Returns this task, or None outside of one."""
        try:
            return asyncio.current_task()
        except RuntimeError:
            return None

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> object:
        """Starts a task."""
        return asyncio.ensure_future(coroutine)

    async def isolate(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs it in a task of its own."""
        await asyncio.wait([asyncio.ensure_future(coroutine)])


class Turns:
    """Lets other tasks, timeouts and cancellations run during an iteration whose items keep being ready."""

    _LENGTH = 0.005

    def __init__(self) -> None:
        self._ends_at = 0.0

    def is_over(self, runtime: Runtime) -> bool:
        """Whether the iteration has to suspend now. If so, its next turn begins."""
        if not runtime.is_async or (now := time.monotonic()) < self._ends_at:
            return False
        self._ends_at = now + self._LENGTH
        return True


class _Waiters:
    """The tasks of one event loop that wait for operations. It ends with the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.wakeups = Wakeups()
        self.tokens = itertools.count(1)
        self.futures: dict[int, asyncio.Future[None]] = {}
        try:
            loop.add_reader(self.wakeups, lambda: self._wake(self.wakeups.take()))
        except NotImplementedError:  # The default event loop of Windows cannot watch a pipe.
            threading.Thread(target=self._relay, args=(weakref.ref(loop),), daemon=True).start()
            weakref.finalize(loop, self.wakeups.wake, 0)

    def _relay(self, reference: weakref.ref[asyncio.AbstractEventLoop]) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            while (tokens := self.wakeups.take()) and (loop := reference()):
                loop.call_soon_threadsafe(self._wake, tokens)
                del loop

    def _wake(self, tokens: list[int]) -> None:
        for token in tokens:
            woken = self.futures.get(token)
            if woken is not None and not woken.done():
                woken.set_result(None)


_WAITERS: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = weakref.WeakKeyDictionary()


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Returns a blocking version of ``method``, for an object whose ``_inner`` is the asyncio object."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._inner, *args, **kwargs))

    return _described(call, method)


def direct(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Returns ``method``, which does not wait, for an object whose ``_inner`` is the asyncio object."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._inner, *args, **kwargs)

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
