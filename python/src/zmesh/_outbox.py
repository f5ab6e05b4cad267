"""`zmesh.aio.Outbox`: feeds, and the records that wait in the store for the log."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from . import _native
from ._connection import Owner
from ._entries import Outcome, Text
from ._time import Duration


@dataclass(frozen=True)
class Feed:
    """A feed: it appends the changes of a key prefix to a topic."""

    name: str
    prefix: str
    topic: str
    copying: bool
    """Whether it is still copying the keys that existed at its creation."""


@dataclass(frozen=True)
class Backlog:
    """What waits in the outbox for one topic."""

    topic: str
    records: int
    acks: int
    bytes: int
    oldest: float
    """When the oldest item was committed, in seconds since the Unix epoch."""
    blocked: str | None
    """Why the log refuses the oldest item, if it does."""


@dataclass(frozen=True)
class PendingRecord:
    """A record that waits in the outbox."""

    revision: int
    """The revision of its transaction or change."""
    key: str | None
    value: bytes
    headers: Mapping[str, str] = field(hash=False)


class Outbox:
    """The records that transactions and feeds have committed, on their way to the log.

    Each reaches its topic exactly once and in order, a moment after the keys have changed.

    >>> outcome = await node.kv.transact([txn.set("order/7", "paid"), txn.append("jobs", "ship 7")])
    >>> await node.outbox.offsets(outcome)
    {'jobs': range(3, 4)}
    """

    def __init__(self, node: Owner) -> None:
        self._node, self._runtime = node, node._runtime

    @property
    def _native(self) -> _native.Outbox:
        return self._node._connection.outbox

    async def offsets(self, outcome: Outcome) -> dict[str, range]:
        """Waits until the records of a transaction are in their topics, and returns their offsets.

        After the transaction's timeout it raises ``NOT_RELAYED``; the transaction stays committed.

        >>> await node.outbox.offsets(await kv.transact([txn.append("jobs", "four")]))
        {'jobs': range(3, 4)}
        """
        rows = await self._runtime.wait(outcome._committed.offsets()) if outcome._committed else []
        return {topic: range(first, end) for topic, first, end in rows}

    async def create_feed(
        self,
        name: str,
        prefix: Text,
        topic: str,
        *,
        current_keys: bool = False,
        timeout: Duration | None = None,
    ) -> None:
        """Appends every change of a key with ``prefix`` to a topic. Does nothing if the feed exists.

        A record has the key and its new value, and the headers ``zmesh-revision`` and ``zmesh-change``.

        :param current_keys: also append the keys that exist now

        >>> await node.outbox.create_feed("orders", "order/", "order-changes")
        """
        await self._runtime.wait(self._native.create_feed(name, prefix, topic, current_keys, timeout))

    async def delete_feed(self, name: str, *, timeout: Duration | None = None) -> bool:
        """Deletes a feed, and returns whether it existed. Earlier changes still reach the topic.

        >>> await node.outbox.delete_feed("orders")
        True
        """
        return await self._runtime.wait(self._native.delete_feed(name, timeout))

    async def feeds(self, *, timeout: Duration | None = None) -> list[Feed]:
        """Lists the feeds.

        >>> [feed.name for feed in await node.outbox.feeds()]
        ['orders']
        """
        return [Feed(*row) for row in await self._runtime.wait(self._native.feeds(timeout))]

    async def backlogs(self, *, timeout: Duration | None = None) -> list[Backlog]:
        """Lists the topics for which records or acknowledgements wait.

        >>> await node.outbox.backlogs()
        []
        """
        return [Backlog(*row) for row in await self._runtime.wait(self._native.backlogs(timeout))]

    async def pending(self, topic: str, *, timeout: Duration | None = None) -> list[PendingRecord]:
        """Returns the records that wait for a topic, oldest first.

        >>> await node.outbox.pending("jobs")
        []
        """
        rows = await self._runtime.wait(self._native.pending(topic, timeout))
        return [PendingRecord(revision, *content) for revision, content in rows]

    async def discard(self, topic: str, revision: int, *, timeout: Duration | None = None) -> int:
        """Discards the records that a topic refuses, up to those of ``revision``. Returns their number.

        >>> await node.outbox.discard("jobs", 7)
        0
        """
        return await self._runtime.wait(self._native.discard(topic, revision, timeout))

    async def scheduled(self, *, timeout: Duration | None = None) -> dict[str, int]:
        """Counts the records that transactions have scheduled and that are not due yet, by topic.

        >>> await node.outbox.scheduled()
        {}
        """
        return await self._runtime.wait(self._native.scheduled(timeout))

    async def discard_scheduled(self, topic: str, *, timeout: Duration | None = None) -> int:
        """Discards those records of a topic. Returns their number.

        >>> await node.outbox.discard_scheduled("jobs")
        0
        """
        return await self._runtime.wait(self._native.discard_scheduled(topic, timeout))
