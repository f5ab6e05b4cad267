"""Dispatches messages to their handlers.

Messages from one peer are handled sequentially; messages from different peers concurrently. The queue is
bounded. When it is full, requests fail with ``BUSY``, and ticks are dropped and counted.
"""

from __future__ import annotations

import inspect
import logging
import threading
import time
from collections import Counter, deque
from dataclasses import replace
from typing import Any, Callable, Union

from ._envelope import pack, unpack
from ._link import Message
from ._runtime import Runtime
from .errors import Error, HandlerError, number_of

_LOG = logging.getLogger("zmesh")
WAITING_MAX = 1_024
WAITING_BYTES_MAX = 64 << 20

Handler = Callable[..., Any]
Answer = Union["tuple[bytes, bool]", "tuple[int, str]"]


class Handlers:
    """The handlers of one node."""

    def __init__(self, runtime: Runtime, reply: Callable[[Message, Answer], None]) -> None:
        self._runtime, self._reply = runtime, reply
        self._known: dict[tuple[bool, tuple[str, ...]], Handler] = {}
        self._queues: dict[int, deque[tuple[Message, Handler]]] = {}
        self._lock = threading.Lock()
        self._waiting = self._waiting_bytes = 0
        self.counters: Counter[str] = Counter()

    def add(self, subject: str, is_request: bool, handler: Handler) -> None:
        """Registers a handler; ``*`` in a subject matches one word."""
        if inspect.iscoroutinefunction(handler) and not self._runtime.is_async:
            raise TypeError(f"{subject}: an `async` handler requires a zmesh.aio.Node")
        self._known[is_request, tuple(subject.split("."))] = handler

    def _find(self, message: Message) -> Handler | None:
        words = tuple(message.subject.split("."))
        exact = self._known.get((message.request != 0, words))
        if exact:
            return exact
        for (is_request, pattern), handler in list(self._known.items()):
            fits = is_request == (message.request != 0) and len(pattern) == len(words)
            if fits and all(one in ("*", other) for one, other in zip(pattern, words)):
                return handler
        return None

    def deliver(self, message: Message) -> None:
        """Accepts a message from the node's thread, without blocking that thread."""
        handler = self._find(message)
        if handler is None:
            self._refuse(message, "NO_HANDLER", f"no handler for {message.subject}")
            return
        size, sender = len(message.payload), message.sender.incarnation
        with self._lock:
            full = self._waiting >= WAITING_MAX or self._waiting_bytes + size > WAITING_BYTES_MAX
            if not full:
                self._waiting, self._waiting_bytes = self._waiting + 1, self._waiting_bytes + size
                queue = self._queues.get(sender)
                is_new = queue is None
                if queue is None:
                    queue = self._queues[sender] = deque()
                queue.append((message, handler))
        if full:
            self._refuse(message, "BUSY", "too many messages are queued for handlers")
        elif is_new:
            self._runtime.handle(self._serve(sender))

    def _refuse(self, message: Message, code: str, text: str) -> None:
        self.counters[code.lower()] += 1
        if message.request:
            self._reply(message, (number_of(code), text))

    async def _serve(self, sender: int) -> None:
        """Handles one peer's messages until its queue is empty."""
        while True:
            with self._lock:
                queue = self._queues[sender]
                if not queue:
                    del self._queues[sender]
                    return
                message, handler = queue.popleft()
            try:
                await self._handle(message, handler)
            except BaseException:  # The event loop is stopping. If it continues, later messages still run.
                with self._lock:
                    self._settled(*(waiting for waiting, _ in self._queues.pop(sender)))
                raise
            finally:
                with self._lock:
                    self._settled(message)

    def _settled(self, *messages: Message) -> None:
        self._waiting -= len(messages)
        self._waiting_bytes -= sum(len(message.payload) for message in messages)

    async def _handle(self, message: Message, handler: Handler) -> None:
        if message.deadline is not None and time.monotonic() >= message.deadline:
            self._refuse(message, "EXPIRED", "the deadline passed before the handler started")
            return
        answer: Answer
        try:
            value = unpack(message.payload, message.raw)
        except Error as error:
            self._refuse(message, error.code, error.args[0])
            return
        try:
            headers = message.headers
            sender = replace(message.sender, headers=headers) if headers else message.sender
            result = handler(sender, value)
            answer = pack(await result if inspect.isawaitable(result) else result)
        except HandlerError as error:
            answer = (error.code, str(error))
        except (Exception, SystemExit) as error:
            _LOG.exception("the handler for %s failed", message.subject)
            answer = (number_of("HANDLER_ERROR"), f"{type(error).__name__}: {error}")
        if message.request:
            self._reply(message, answer)
