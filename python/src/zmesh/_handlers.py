"""Runs a node's handlers: on a pool of threads, or on an event loop.

The extension module decides which messages may run, and in which order. Whatever a handler does, its
request is answered.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import itertools
import logging
import threading
from collections.abc import Coroutine, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, Callable

from . import _native
from ._annotations import Reader, is_bytes, payload_annotation, reader
from ._peers import Peer
from ._runtime import Loop
from ._settings import AllowList
from .errors import Error, HandlerError, error_of, number_of

_LOG = logging.getLogger("zmesh")
_BATCH = 256
"""The most handlers that start in one turn of the event loop."""
_SENDERS_MAX = 4_096
_KEYS = itertools.count()
"""Identifies the handlers of all nodes."""
_NEEDS_ASYNCIO = "an `async` handler requires a zmesh.aio.Node"

Handler = Callable[..., Any]

current: ContextVar[_native.Job | None] = ContextVar("zmesh_job", default=None)
"""The message whose handler is running."""


@dataclass
class _Entry:
    pattern: str
    function: Handler
    read: Reader | None = None
    """Converts the payload. The handlers of `serve` have one."""
    as_value: bool = False
    """Whether raw bytes are read as JSON."""
    is_tick: bool = False
    is_stream: bool = False


class Handlers:
    """The handlers of one node. Subclasses decide where they run."""

    def __init__(self, node: _native.Node, allow: AllowList | None) -> None:
        self._node, self._allow = node, allow
        self._jobs = self._streams = _native.Jobs(node)
        self._lock = threading.Lock()
        self._entries: dict[int, _Entry] = {}
        self._ticks: dict[str, _Entry] = {}
        self._requests: dict[str, _Entry] = {}
        self._senders: tuple[int, dict[tuple[str, str], Peer]] = (-1, {})

    def serve(self, pattern: str, function: Handler, concurrency: int) -> None:
        """Registers a handler of concurrent requests, whose payload has the annotated type."""
        annotation = payload_annotation(function)
        is_stream = any(map(_is_generator, _layers(function)))
        entry = _Entry(pattern, function, reader(annotation), not is_bytes(annotation), is_stream=is_stream)
        register = self._streams.on_stream if is_stream else self._jobs.on_request
        self._add(entry, lambda key: register(self._node, pattern, key, concurrency))

    def on(self, pattern: str, function: Handler, *, is_tick: bool) -> None:
        """Registers a handler of ordered messages, or replaces the one with this pattern."""
        entry, known = _Entry(pattern, function, is_tick=is_tick), self._ticks if is_tick else self._requests
        if pattern in known:
            self._check(function)
            known[pattern].function = function
            return
        if is_tick:
            self._add(entry, lambda key: self._jobs.on_tick(self._node, pattern, key))
        else:
            self._add(entry, lambda key: self._jobs.on_request(self._node, pattern, key, None))
        known[pattern] = entry

    def close(self) -> None:
        """Refuses the messages whose handlers have not started."""
        self._jobs.close()
        self._streams.close()

    def is_caller(self) -> bool:
        """Whether the calling code runs in one of these handlers, which has yet to finish."""
        job = current.get()
        return job is not None and job.handler in self._entries and not job.is_answered()

    def _check(self, function: Handler) -> None:
        if not callable(function):
            raise TypeError(f"a handler must be callable, not {type(function).__name__}")

    def _add(self, entry: _Entry, register: Callable[[int], None]) -> None:
        self._check(entry.function)
        with self._lock:
            key = next(_KEYS)
            self._entries[key] = entry
            register(key)
            self._start(entry)

    def _start(self, entry: _Entry) -> None:
        """Starts to take the jobs of a new handler."""
        raise NotImplementedError

    def _continue(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        """Completes a handler that returned an awaitable or a generator."""
        raise NotImplementedError

    def _run(self, job: _native.Job) -> None:
        entry = self._entries[job.handler]
        try:
            sender = self._sender(*job.start())
            payload = self._payload(job, entry)
        except Error as error:
            job.fail(number_of(error.code), error.args[0])
            return
        if entry.is_tick and len(self._ticks) > 1 and self._best_for(sender.subject) is not entry:
            job.reply(None)
            return
        if not entry.is_tick:
            sender = sender._of(job)
        token = current.set(job)
        try:
            result = entry.function(sender, payload)
            if entry.is_stream or hasattr(result, "__await__"):
                self._continue(job, entry, result)
            else:
                job.reply(None if entry.is_tick else result)
        except BaseException as error:
            _fail(job, entry, error)
        finally:
            current.reset(token)

    def _sender(self, name: str, subject: str, headers: dict[str, str] | None) -> Peer:
        if self._allow and not self._allow.admits(self._node, name):
            raise error_of("REFUSED", f"the key of {name} is no longer allowed")
        revision, senders = self._senders
        if revision != (now := self._node.peers_revision()) or len(senders) > _SENDERS_MAX:
            self._senders = now, (senders := {})
        sender = senders.get((name, subject))
        if sender is None:
            fields = self._node.peer(name) or (name, 0, None, {})
            sender = senders[name, subject] = Peer(*fields, subject=subject)
        return replace(sender, headers=headers) if headers else sender

    def _payload(self, job: _native.Job, entry: _Entry) -> Any:
        payload = job.payload(entry.as_value)
        try:
            return entry.read(payload) if entry.read else payload
        except ValueError as error:
            raise error_of("INVALID_PAYLOAD", f"the payload does not fit the handler: {error}") from None
        except Exception as error:
            _LOG.exception("cannot read a payload for %s", entry.pattern)
            raise error_of("HANDLER_ERROR", _described(error)) from None

    def _best_for(self, subject: str) -> _Entry | None:
        """A tick goes to one handler: that of its exact subject, or else the first that matches."""
        words = subject.split(".")

        def matches(pattern: list[str]) -> bool:
            fits = len(pattern) == len(words) or (pattern[-1] == ">" and len(pattern) < len(words))
            return fits and all(one in ("*", ">", other) for one, other in zip(pattern, words))

        found = (entry for entry in list(self._ticks.values()) if matches(entry.pattern.split(".")))
        return self._ticks.get(subject) or next(found, None)


def _layers(function: Handler) -> Iterator[Handler]:
    """The callable, and what it delegates to as a decorator, a partial function or a callable object."""
    yield function
    inner = inspect.unwrap(function)
    if inner is not function:
        yield from _layers(inner)
    if isinstance(function, functools.partial):
        yield from _layers(function.func)
    elif callable(function) and not inspect.isroutine(function):
        yield from _layers(type(function).__call__)


def _is_generator(function: Handler) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


async def _send_all(job: _native.Job, values: Any) -> None:
    if inspect.isgenerator(values):
        with contextlib.closing(values):
            for value in values:
                if not await _send(job, value):
                    break
        return
    try:
        async for value in values:
            if not await _send(job, value):
                break
    finally:
        await values.aclose()


async def _send(job: _native.Job, value: Any) -> bool:
    is_open = await Loop().wait(job.send(value))
    await asyncio.sleep(0)  # While the caller keeps up, sending never suspends.
    return is_open


def _described(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:  # Its `__str__` fails, which must not stop the other handlers.
        return type(error).__name__


def _fail(job: _native.Job, entry: _Entry, error: BaseException) -> None:
    if isinstance(error, HandlerError):
        job.fail(error.code, str(error))
        return
    job.fail(number_of("HANDLER_ERROR"), _described(error))
    if isinstance(error, (KeyboardInterrupt, GeneratorExit)):
        raise error
    if not isinstance(error, asyncio.CancelledError):
        _LOG.error("the handler for %s failed", entry.pattern, exc_info=error)


class Pool(Handlers):
    """Runs handlers on daemon threads, which start as they are needed.

    A stream may wait indefinitely, so it has a thread of its own instead of a worker.
    """

    def __init__(self, node: _native.Node, allow: AllowList | None, workers: int) -> None:
        super().__init__(node, allow)
        self._workers, self._started, self._busy = workers, 0, 0
        self._streams, self._has_streams = _native.Jobs(node), False

    def _check(self, function: Handler) -> None:
        super()._check(function)
        for called in (function, type(function).__call__):
            if inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called):
                raise TypeError(_NEEDS_ASYNCIO)

    def _start(self, entry: _Entry) -> None:
        if entry.is_stream and not self._has_streams:
            self._has_streams = True
            threading.Thread(target=self._start_streams, name="zmesh streams", daemon=True).start()
        elif not entry.is_stream and not self._started:
            self._add_worker()

    def _add_worker(self) -> None:
        self._started += 1
        threading.Thread(target=self._work, name="zmesh handler", daemon=True).start()

    def _work(self) -> None:
        while jobs := self._jobs.take(1).wait():
            with self._lock:
                self._busy += 1
                if self._busy == self._started < self._workers:
                    self._add_worker()
            try:
                self._run(jobs.pop())
            except (KeyboardInterrupt, GeneratorExit):
                _LOG.exception("a handler failed")
            with self._lock:
                self._busy -= 1

    def _start_streams(self) -> None:
        while jobs := self._streams.take(_BATCH).wait():
            for job in jobs:
                try:
                    threading.Thread(
                        target=self._stream, args=(job,), name="zmesh stream", daemon=True
                    ).start()
                except RuntimeError as error:
                    job.fail(number_of("BUSY"), f"there is no thread for another stream: {error}")

    def _stream(self, job: _native.Job) -> None:
        job.own_thread()
        with contextlib.suppress(GeneratorExit):  # The caller has left.
            self._run(job)

    def _continue(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        with contextlib.closing(result):
            if not inspect.isgenerator(result):
                raise TypeError(_NEEDS_ASYNCIO)
            for value in result:
                if not job.send(value).wait():
                    break
        job.reply(None)


class Tasks(Handlers):
    """Runs handlers on the event loop in which the node was created. They end with that loop."""

    def __init__(self, node: _native.Node, allow: AllowList | None, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(node, allow)
        self._loop, self._has_started = loop, False
        self._tasks: set[asyncio.Task[None]] = set()

    def _check(self, function: Handler) -> None:
        super()._check(function)
        if self._loop.is_closed():
            raise RuntimeError("the event loop in which this node was created is closed")

    def _start(self, entry: _Entry) -> None:
        if self._has_started:
            return
        self._has_started = True
        try:
            is_on_loop = asyncio.get_running_loop() is self._loop
        except RuntimeError:
            is_on_loop = False
        if is_on_loop:
            self._start_dispatch()
        else:
            self._loop.call_soon_threadsafe(self._start_dispatch)

    def _start_dispatch(self) -> None:
        self._spawn(self._dispatch()).add_done_callback(lambda _: self.close())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _dispatch(self) -> None:
        while jobs := await Loop().wait(self._jobs.take(_BATCH)):
            for job in jobs:
                self._run(job)
            await asyncio.sleep(0)  # Under load, `take` never suspends.

    def _continue(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        self._spawn(self._finish(job, entry, result))

    async def _finish(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        try:
            value = await (self._stream(job, result) if entry.is_stream else result)
            job.reply(None if entry.is_tick else value)
        except BaseException as error:
            _fail(job, entry, error)

    async def _stream(self, job: _native.Job, values: Any) -> None:
        """Sends a generator's values, and cancels it if the caller leaves while it is waiting."""
        sending = asyncio.ensure_future(_send_all(job, values))
        ended = asyncio.ensure_future(Loop().wait(job.ended()))
        ended.add_done_callback(lambda _: sending.cancel())
        try:
            await sending
        finally:
            ended.cancel()
