"""`zmesh.aio.Subscription`: an iterator over published messages."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable, TypeVar

from ._envelope import unpack
from ._stream import Stream
from ._subscriber import Inbox, Waiting
from .errors import Error

if TYPE_CHECKING:
    from ._node import Node

T = TypeVar("T")
_CONFIRM_TIMEOUT = 1.0


@dataclass(frozen=True)
class Publication:
    """A published message. ``missed`` is the number of messages lost immediately before it."""

    subject: str
    payload: Any
    sender: str
    headers: Mapping[str, str]
    missed: int


class Subscription(Stream[Publication]):
    """A subscription to a pattern. Once it is entered, every responsive publisher has confirmed it.

    Entering waits at most one second for the others, which deliver only what they publish after they respond.

    >>> async with node.subscribe("orders.*.created") as orders:
    ...     async for order in orders:
    ...         print(order.subject, order.payload)
    """

    def __init__(self, node: Node, inbox: Inbox, timeout: float | None) -> None:
        super().__init__(timeout)
        self._node, self._inbox = node, inbox
        self._subscriber = node._driver.publishing.subscriber
        self._begun = self._closed = False
        self._taken: list[Waiting] = []

    @property
    def missed(self) -> int:
        """Number of messages lost so far: dropped locally, at the publisher, or in transit."""
        return self._inbox.missed

    async def __aenter__(self) -> Subscription:
        await self._begin()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the subscription and ends iteration."""
        self._closed = True
        with contextlib.suppress(Error):  # The node is closed, and the subscription with it.
            self._node._driver.do(lambda mesh, now: self._subscriber.remove(self._inbox))

    async def _begin(self) -> None:
        if self._begun:
            return
        self._begun = True
        deadline = self._node._deadline(None)
        try:
            await self._node._started(deadline)
            await self._node._look(lambda mesh: self._subscriber.add(self._inbox))
            deadline = time.monotonic() + _CONFIRM_TIMEOUT
            while await self._wait_if(bool, self._subscriber.unaware, deadline):
                if time.monotonic() >= deadline:
                    break
        except BaseException:
            await self.close()
            raise

    async def __anext__(self) -> Publication:
        await self._begin()
        return await super().__anext__()

    async def _fetch(self, deadline: float) -> None:
        if self._closed or not self._node._driver.is_open:
            raise StopAsyncIteration
        if not self._taken:
            await self._wait_if(lambda found: not found, self._take, deadline)
        if self._taken:
            taken = self._taken.pop(0)
            content = taken.content
            payload = unpack(content.payload, content.raw)
            self._ready.append(
                Publication(content.subject, payload, taken.sender, content.headers, taken.missed)
            )

    def _take(self, inbox: Inbox) -> Waiting | Error | None:
        """Moves the next message to ``_taken``, so that it is not lost if the caller is cancelled."""
        taken = inbox.take()
        if isinstance(taken, Waiting):
            self._taken.append(taken)
        return taken

    async def _wait_if(self, must: Callable[[T], bool], look: Callable[[Inbox], T], deadline: float) -> T:
        """Calls ``look`` on the node's thread, then waits for an inbox update if ``must`` returns True."""
        news = self._node._runtime.signal()
        self._inbox.wake = news.set
        found: T = await self._node._look(lambda mesh: look(self._inbox))
        if must(found):
            await news.wait(max(0, deadline - time.monotonic()))
        self._inbox.wake = lambda: None
        return found
