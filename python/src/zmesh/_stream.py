"""The iterator that subscriptions, replies, events, watches, tails, consumers and document changes share."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from ._runtime import Runtime, Turns
from ._time import Duration

if TYPE_CHECKING:
    from ._native import Job, Source

T = TypeVar("T")
S = TypeVar("S")

streaming: ContextVar[Job | None] = ContextVar("zmesh_stream", default=None)
"""The job of the blocking generator that is running. Its iterations end when its caller leaves."""


class Stream(Generic[T]):
    """An asynchronous iterator. A step that is cancelled or times out loses no item."""

    _runtime: Runtime

    def __init__(self, timeout: Duration | None) -> None:
        self._timeout, self._turns = timeout, Turns()
        self._source: Source[Any] | None = None

    def __aiter__(self: S) -> S:
        return self

    async def __anext__(self) -> T:
        source = self._source or await self._begin()
        if self._turns.is_over(self._runtime):
            await asyncio.sleep(0)
        row = self._ready() or await self._runtime.wait(source.next(self._timeout, streaming.get()))
        if row is None:
            raise StopAsyncIteration
        return self._item(row)

    def _ready(self) -> Any:
        """Returns what the source has without a wait, which costs much less than one."""
        # Only a wait notices that the caller of a streaming generator has left.
        return self._source.ready() if self._source and streaming.get() is None else None

    async def _begin(self) -> Source[Any]:
        if self._source is None:
            source = await self._open()
            self._source = self._source or source  # Another caller may have been faster.
        return self._source

    async def _open(self) -> Source[Any]:
        """Starts the source."""
        raise NotImplementedError

    def _item(self, row: Any) -> T:
        """Builds an item from what the source returns, unless that is one."""
        item: T = row
        return item
