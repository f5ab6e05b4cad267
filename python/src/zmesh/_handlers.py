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
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, replace
from typing import Any, Callable

from . import _native
from ._annotations import Reader, checked_reader, is_bytes, payload_annotation
from ._payload import UNSET_HEADER, mark_unset
from ._peers import Identity, Peer
from ._runtime import Loop, Runtime, Threads, start_thread, wait
from ._settings import AllowList
from ._stream import streaming
from ._tracing import continued, may_have_trace, trace_headers
from .errors import Error, HandlerError, _error_of, _number_of

_LOG = logging.getLogger("zmesh")
_BATCH = 256
"""The most handlers that start in one turn of the event loop."""
_SENDERS_MAX = 4_096
_KEYS = itertools.count()
"""Identifies the handlers of all nodes."""
_NEEDS_ASYNCIO = "an `async` handler requires a zmesh.aio.Node"

Handler = Callable[..., Any]


@dataclass
class Handling:
    """A message, and the thread or task that runs its handler."""

    __slots__ = ("caller", "job", "runtime")
    job: _native.Job
    runtime: Runtime
    caller: object

    def is_in_handler(self) -> bool:
        """Whether the calling code is the handler itself, and not a task that it has spawned."""
        return self.runtime.caller() == self.caller


current: ContextVar[Handling | None] = ContextVar("zmesh_handling", default=None)
"""Each message has its own context, which the tasks that its handler spawns copy."""


def _enter(job: _native.Job, runtime: Runtime) -> None:
    current.set(Handling(job, runtime, runtime.caller()))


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
    concurrency: int | None = None
    """None for ordered messages."""
    is_deferred: bool = False
    """Whether none of the function runs before its task does."""


class Handlers:
    """The handlers of one node. Subclasses decide where they run."""

    _runtime: Runtime

    def __init__(self, node: _native.Node, allow: AllowList | None) -> None:
        self._node, self._allow = node, allow
        self._jobs = self._streams = _native.Jobs(node)
        self._lock = threading.Lock()
        self._entries: dict[int, _Entry] = {}
        self._ticks: dict[str, _Entry] = {}
        self._requests: dict[str, _Entry] = {}
        self._senders: tuple[int, dict[tuple[object, ...], Peer]] = (-1, {})

    def serve(self, pattern: str, function: Handler, concurrency: int) -> None:
        """Registers a handler of concurrent requests, whose payload has the annotated type."""
        annotation = payload_annotation(function)
        is_stream = any(map(_is_generator, _layers(function)))
        read, as_value = checked_reader(annotation), not is_bytes(annotation)
        entry = _Entry(pattern, function, read, as_value, is_stream=is_stream, concurrency=concurrency)
        entry.is_deferred = inspect.isfunction(function) and bool(
            function.__code__.co_flags & inspect.CO_COROUTINE
        )
        self._add(entry)

    def on(self, pattern: str, function: Handler, *, is_tick: bool) -> None:
        """Registers a handler of ordered messages, or replaces the one with this pattern."""
        known = self._ticks if is_tick else self._requests
        if pattern in known:
            self._check(function)
            known[pattern].function = function
        else:
            self._add(_Entry(pattern, function, is_tick=is_tick))

    def adopt(self, inherited: Handlers) -> None:
        """Registers the handlers that the parent of a fork had, unless they are tied to its event loop."""
        if not self._runtime.is_async:
            for entry in inherited._entries.values():
                self._add(entry)

    def close(self) -> None:
        """Refuses the messages whose handlers have not started."""
        self._jobs.close()
        self._streams.close()

    def is_empty(self) -> bool:
        """Whether no handler is registered."""
        return not self._entries

    def is_caller(self) -> bool:
        """Whether the calling code runs in one of these handlers, which has yet to finish."""
        handling = current.get()
        return (
            handling is not None and handling.job.handler in self._entries and not handling.job.is_answered()
        )

    def _check(self, function: Handler) -> None:
        if not callable(function):
            raise TypeError(f"a handler must be callable, not {type(function).__name__}")

    def _add(self, entry: _Entry) -> None:
        self._check(entry.function)
        key = next(_KEYS)
        self._entries[key] = entry
        try:
            self._register(key, entry)
        except BaseException:
            del self._entries[key]
            raise
        self._start(entry)

    def _register(self, key: int, entry: _Entry) -> None:
        if entry.concurrency:
            register = self._streams.on_stream if entry.is_stream else self._jobs.on_request
            register(self._node, entry.pattern, key, entry.concurrency)
        elif entry.is_tick:
            self._jobs.on_tick(self._node, entry.pattern, key)
            self._ticks[entry.pattern] = entry
        else:
            self._jobs.on_request(self._node, entry.pattern, key, None)
            self._requests[entry.pattern] = entry

    def _start(self, entry: _Entry) -> None:
        """Starts to take the jobs of a new handler."""
        raise NotImplementedError

    def _continue(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        """Completes a handler that returned an awaitable or a generator."""
        raise NotImplementedError

    def _run(self, job: _native.Job) -> None:
        """Runs a handler in a context of its own, so that its variables reach no other message."""
        copy_context().run(self._handle, job)

    def _handle(self, job: _native.Job) -> None:
        entry = self._entries[job.handler]
        try:
            name, subject, identity, headers = job.start()
            unset = headers.pop(UNSET_HEADER, "") if headers else ""
            sender = self._sender(name, subject, identity, headers)
            payload = self._payload(job, entry)
            if unset:
                mark_unset(payload, unset)
        except Error as error:
            job.fail(_number_of(error.code), error.args[0])
            return
        if entry.is_tick and len(self._ticks) > 1 and self._best_for(sender.subject) is not entry:
            job.reply(None)
            return
        if not entry.is_tick:
            sender = sender._of(job)
        # The dispatcher may have inherited a span from the code that registered the first handler.
        if headers or (may_have_trace() and trace_headers()):
            with continued(sender.headers):
                self._call(job, entry, sender, payload)
        else:
            self._call(job, entry, sender, payload)

    def _call(self, job: _native.Job, entry: _Entry, sender: Peer, payload: Any) -> None:
        if not entry.is_deferred:
            _enter(job, self._runtime)
        try:
            result = entry.function(sender, payload)
            if entry.is_stream or hasattr(result, "__await__"):
                self._continue(job, entry, result)
            else:
                job.reply(None if entry.is_tick else result)
        except BaseException as error:
            _fail(job, entry, error)

    def _sender(self, name: str, subject: str, identity: Any, headers: dict[str, str] | None) -> Peer:
        if self._allow and not self._allow.admits(self._node, name):
            raise _error_of("REFUSED", f"the key of {name} is no longer allowed")
        revision, senders = self._senders
        if revision != (now := self._node.peers_revision()) or len(senders) > _SENDERS_MAX:
            self._senders = now, (senders := {})
        sender = senders.get((name, subject, identity))
        if sender is None:
            fields = self._node.peer(name) or (name, 0, None, {})
            sender = Peer(*fields, subject=subject, identity=identity and Identity(*identity))
            senders[name, subject, identity] = sender
        return replace(sender, headers=headers) if headers else sender

    def _payload(self, job: _native.Job, entry: _Entry) -> Any:
        payload = job.payload(entry.as_value)
        try:
            return entry.read(payload) if entry.read else payload
        except ValueError as error:
            raise _error_of("INVALID_PAYLOAD", f"the payload does not fit the handler: {error}") from None
        except Exception as error:
            _LOG.exception("cannot read a payload for %s", entry.pattern)
            raise _error_of("HANDLER_ERROR", _described(error)) from None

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
    _enter(job, Loop())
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
    job.fail(_number_of("HANDLER_ERROR"), _described(error))
    if isinstance(error, (KeyboardInterrupt, GeneratorExit)):
        raise error
    if not isinstance(error, asyncio.CancelledError):
        _LOG.error("the handler for %s failed", entry.pattern, exc_info=error)


class Pool(Handlers):
    """Runs handlers on daemon threads, which start as they are needed.

    A stream may wait indefinitely, so it has a thread of its own instead of a worker.
    """

    _runtime = Threads()

    def __init__(self, node: _native.Node, allow: AllowList | None, workers: int) -> None:
        super().__init__(node, allow)
        self._workers, self._started, self._busy = workers, 1, 0
        self._streams = _native.Jobs(node)
        self._running: set[Callable[[], None]] = set()

    def _check(self, function: Handler) -> None:
        super()._check(function)
        for called in (function, type(function).__call__):
            if inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called):
                raise TypeError(_NEEDS_ASYNCIO)

    def _start(self, entry: _Entry) -> None:
        work = self._start_streams if entry.is_stream else self._work
        with self._lock:
            if work in self._running:
                return
            self._running.add(work)
        if "uwsgi" in sys.modules and not getattr(sys.modules["uwsgi"], "has_threads", False):
            _LOG.warning("handlers run on threads: start uWSGI with --enable-threads")
        start_thread("handler", work)

    def _work(self) -> None:
        while jobs := wait(self._jobs.take(1)):
            with self._lock:
                self._busy += 1
                needs_another = self._busy == self._started < self._workers
                self._started += needs_another
            if needs_another:
                start_thread("handler", self._work)
            try:
                self._run(jobs.pop())
            except (KeyboardInterrupt, GeneratorExit):
                _LOG.exception("a handler failed")
            with self._lock:
                self._busy -= 1

    def _start_streams(self) -> None:
        while jobs := wait(self._streams.take(_BATCH)):
            for job in jobs:
                try:
                    start_thread("stream", functools.partial(self._stream, job))
                except RuntimeError as error:
                    job.fail(_number_of("BUSY"), f"there is no thread for another stream: {error}")

    def _stream(self, job: _native.Job) -> None:
        streaming.set(job)
        with contextlib.suppress(GeneratorExit):  # The caller has left.
            self._run(job)

    def _continue(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        with contextlib.closing(result):
            if not inspect.isgenerator(result):
                raise TypeError(_NEEDS_ASYNCIO)
            for value in result:
                if not wait(job.send(value)):
                    break
        job.reply(None)


class Tasks(Handlers):
    """Runs handlers on the event loop in which the node was created. They end with that loop."""

    _runtime = Loop()

    def __init__(self, node: _native.Node, allow: AllowList | None) -> None:
        super().__init__(node, allow)
        self._has_started = False
        with contextlib.suppress(RuntimeError):  # A forked child may reconnect before it starts its loop.
            self._loop = asyncio.get_running_loop()
        self._started: list[asyncio.Task[None]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        """The event loop does not keep its tasks alive."""

    def _check(self, function: Handler) -> None:
        super()._check(function)
        if not hasattr(self, "_loop"):
            self._loop = asyncio.get_running_loop()
        if self._loop.is_closed():
            raise RuntimeError("the event loop in which this node was created is closed")

    def _start(self, entry: _Entry) -> None:
        with self._lock:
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
        self._dispatcher = self._loop.create_task(self._dispatch())
        self._dispatcher.add_done_callback(self._dispatch_ended)

    def _dispatch_ended(self, _: object) -> None:
        self._started.clear()
        self.close()

    async def _dispatch(self) -> None:
        while jobs := await Loop().wait(self._jobs.take(_BATCH)):
            for job in jobs:
                self._run(job)
            await asyncio.sleep(0)  # Under load, `take` never suspends.
            # Most handlers have ended by now, and a callback for each would cost as much as its task.
            while self._started:
                if not (task := self._started.pop()).done():
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)

    def _continue(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        self._started.append(self._loop.create_task(self._finish(job, entry, result)))

    async def _finish(self, job: _native.Job, entry: _Entry, result: Any) -> None:
        _enter(job, self._runtime)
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
