"""The long-polling loop shared by watches, tails and consumers."""

from __future__ import annotations

import time
from collections import deque
from typing import Generic, TypeVar

from .errors import Error

T = TypeVar("T")
S = TypeVar("S")

_WAIT = 5.0
"""Duration of one long poll, in seconds. Replicas answer sooner if data is available."""
_LEAST = 0.05
"""Minimum duration of a poll in seconds, however short the timeout is."""
_PATIENCE = 30.0
"""Seconds without any reply after which the iterator raises the error."""


class Stream(Generic[T]):
    """An asynchronous iterator that fetches items in batches."""

    def __init__(self, timeout: float | None) -> None:
        self._timeout = timeout
        self._ready: deque[T] = deque()

    def __aiter__(self: S) -> S:
        return self

    async def __anext__(self) -> T:
        began = answered = time.monotonic()
        asked, problem = False, None
        while not self._ready:
            now = time.monotonic()
            left = _WAIT if self._timeout is None else began + self._timeout - now
            if left <= 0 and asked:
                if answered == began and problem:
                    raise problem  # No replica has confirmed that there are no items.
                raise StopAsyncIteration
            try:
                await self._fetch(now + min(max(left, _LEAST), _WAIT))
                answered = time.monotonic()
            except Error as error:
                if not error.retry or now - answered > _PATIENCE:
                    raise
                problem = error
            asked = True
        return self._ready.popleft()

    async def _fetch(self, deadline: float) -> None:
        """Adds to ``_ready`` the items that are available, or that arrive before the deadline."""
        raise NotImplementedError
