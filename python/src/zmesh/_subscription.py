"""`zmesh.aio.Subscription`: an iterator over published messages."""

from __future__ import annotations

import inspect
import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Callable, Literal, get_args

from . import _native
from ._connection import Owner
from ._stream import Stream
from ._time import Duration

_LOG_INTERVAL = 1.0
"""Seconds between two warnings about the losses of one subscription."""

OnSlow = Literal["drop_oldest", "keep_latest", "fail", "block"]


@dataclass(frozen=True)
class Publication:
    """A published message."""

    subject: str
    payload: Any
    sender: str
    headers: Mapping[str, str]
    missed: int
    """The number of messages lost immediately before it."""
    after_gap: bool = False
    """Whether more may be lost that nobody could count, for example because a publisher vanished."""


@dataclass(frozen=True)
class Loss:
    """Messages that a subscription has missed."""

    sender: str
    """Their publisher, or this node's own id if it was away and the publishers are unknown."""
    count: int | None
    """Their number, or `None` if some may be missing that nobody could count."""


OnLoss = Callable[[Loss], object]


@dataclass(frozen=True)
class Options:
    """What the extension module needs to subscribe. `Node.subscribe` documents the fields."""

    pattern: str
    group: str
    echo: bool
    on_slow: OnSlow
    wait: Duration
    limit: int | None
    on_loss: OnLoss | None


class _LossLog:
    """Logs the losses that the program does not handle: the first immediately, and later ones together."""

    def __init__(self, options: Options) -> None:
        self._pattern = options.pattern
        self._skips_on_purpose = options.on_slow == "keep_latest"
        self._logged_at = -math.inf
        self._unlogged: Loss | None = None
        """The last loss that has not been logged."""
        self._count = 0
        self._has_gap = False

    def __call__(self, loss: Loss) -> None:
        if self._skips_on_purpose and loss.count:
            return
        self._unlogged = loss
        self._count += loss.count or 0
        self._has_gap |= loss.count is None
        if time.monotonic() >= self._logged_at + _LOG_INTERVAL:
            self.flush()

    def flush(self) -> None:
        """Logs the losses since the last warning, if there are any."""
        if self._unlogged is None:
            return
        if self._count:
            lost = f"has lost {'at least ' if self._has_gap else ''}{self._count} messages"
        else:
            lost = "may have lost messages"
        text = "the subscription to %s %s, most recently from %s; pass `on_loss` to handle that"
        logging.getLogger("zmesh").warning(text, self._pattern, lost, self._unlogged.sender)
        self._logged_at = time.monotonic()
        self._unlogged = None
        self._count = 0
        self._has_gap = False


class Subscription(Stream[Publication]):
    """A subscription to a pattern. Once it is entered, every responsive publisher has confirmed it.

    Entering waits at most one second for the others, which deliver only what they publish after they respond.

    >>> async with node.subscribe("orders.*.created") as orders:
    ...     async for order in orders:
    ...         print(order.subject, order.payload)
    """

    def __init__(self, node: Owner, options: Options, timeout: Duration | None) -> None:
        _native.check_pattern(options.pattern)
        if options.on_slow not in get_args(OnSlow):
            raise ValueError(f"on_slow must be one of {get_args(OnSlow)}, not {options.on_slow!r}")
        super().__init__(timeout)
        self._node, self._runtime, self._options = node, node._runtime, options
        self._is_closed, self._missed, self._connection = False, 0, node._connection
        self._loss_log = _LossLog(options)
        self._on_loss = self._loss_log if options.on_loss is None else options.on_loss

    @property
    def missed(self) -> int:
        """Number of messages lost before the last one read."""
        return self._missed

    async def __aenter__(self) -> Subscription:
        await self._begin()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the subscription and ends iteration."""
        self._is_closed = True
        self._loss_log.flush()
        if self._source and self._connection.is_open:
            await self._runtime.wait(self._source.close())

    async def __anext__(self) -> Publication:
        if self._is_closed:
            raise StopAsyncIteration
        item: Publication | Loss
        while isinstance(item := await super().__anext__(), Loss):
            result = self._on_loss(item)
            if inspect.isawaitable(result):
                await result
        return item

    def _ready(self) -> Any:
        return None if self._is_closed else super()._ready()

    async def _open(self) -> _native.Source[Any]:
        await self._node._started()
        self._connection = self._node._connection
        source = await self._runtime.wait(_native.subscribe(self._connection.node, self._options))
        if self._is_closed:  # By another task, meanwhile.
            await self._runtime.wait(source.close())
        return source

    def _item(self, row: Any) -> Any:
        if isinstance(row, Publication):
            self._missed += row.missed
        return row
