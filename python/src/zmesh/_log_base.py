"""The part of `Log` on which its consumers, workers and jobs depend."""

from __future__ import annotations

import itertools
import time
from typing import Protocol

from . import _native
from ._connection import Joined, Owner
from ._native import TopicJobs
from ._store import Kv
from ._time import Duration

_LEAVE_TIMEOUT = 1.0
"""Seconds that closing a node spends on leaving consumer groups."""


class _LogOwner(Owner, Protocol):
    """What the log needs of its node. The store keeps the results of jobs."""

    kv: Kv

    @property
    def id(self) -> str: ...
    @property
    def draining(self) -> bool: ...


class LogBase:
    """The log's clients in this process, and the names of the consumers that have joined."""

    def __init__(self, node: _LogOwner) -> None:
        self._node, self._runtime = node, node._runtime

    @property
    def _native(self) -> _native.Log:
        return self._node._connection.log

    def _jobs(self, topic: str, timeout: Duration | None = None, is_queue: bool = False) -> TopicJobs:
        return TopicJobs(self._node._connection.kv, self._native, topic, timeout, is_queue)

    def _claim_name(self, topic: str, group: str, consumer: Joined, name: str = "") -> tuple[str, str, str]:
        """Takes the first name that no other consumer of this node has: a namesake would be replaced."""
        node, joined = name or self._node.id, self._node._connection.consumers
        names = itertools.chain([node], (f"{node}.{number}" for number in itertools.count(2)))
        places = ((topic, group, name) for name in names)
        return next(place for place in places if joined.setdefault(place, consumer) is consumer)

    def _free_name(self, place: tuple[str, str, str]) -> None:
        self._node._latest.consumers.pop(place, None)

    async def _leave_all(self) -> None:
        """Makes every consumer leave, so that its records are redelivered immediately."""
        joined = [it._native for it in list(self._node._connection.consumers.values()) if it._native]
        deadline = time.monotonic() + _LEAVE_TIMEOUT
        for consumer in joined:
            consumer.leave(0).cancel()
        for consumer in joined:
            await self._runtime.wait(consumer.leave(deadline - time.monotonic()))
