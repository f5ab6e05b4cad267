"""`zmesh.aio.Store`: the key-value store, its watches, leases and locks."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING, Union

from . import txn
from ._entries import Change, Entry, Outcome, Revision, checked, entry_of, optional, page, result
from ._locks import Lease, Lock
from ._service import Answer, Service
from ._stream import Stream
from ._wire import Fields, Text, encoded, name, number, sized
from .errors import error_of

if TYPE_CHECKING:
    from ._node import Node

_PAGE = 1_000
_Part = tuple[Union[txn.Condition, txn.Operation], ...]


class Store:
    """The linearizable key-value store: a read sees every write acknowledged before it.

    Keys are text. Values are bytes; text is stored as UTF-8. An unanswered write is retried and deduplicated.
    All methods accept a ``timeout`` in seconds.

    >>> await node.store.set("colour", "green")
    5
    >>> await node.store.get("colour")
    b'green'
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._service = Service(node, "kv")

    async def get(self, key: Text, *, timeout: float | None = None) -> bytes | None:
        """Returns the value of a key, or None if the key does not exist.

        >>> await store.get("colour")
        b'green'
        """
        answer = await self._query(b"\x01" + encoded(key), timeout)
        if answer.fields.number(1) == 2:
            return None
        answer.fields.number()
        return answer.fields.rest()

    async def entry(
        self, key: Text, *, revision: int | None = None, timeout: float | None = None
    ) -> Entry | None:
        """Returns a key's value and metadata, or None. With ``revision``, reads as of that revision.

        >>> (await store.entry("colour")).revision
        5
        """
        answer = await self._query(b"\x02" + number(revision or 0) + encoded(key), timeout, revision)
        if answer.fields.number(1) == 2:
            return None
        answer.fields.number()
        return entry_of(answer.fields, answer.cluster)

    async def set(
        self,
        key: Text,
        value: Text,
        *,
        if_revision: int | None = None,
        lease: txn.HeldLease | None = None,
        lock: txn.HeldLock | None = None,
        timeout: float | None = None,
    ) -> Revision:
        """Sets a key, and returns the revision of the change.

        :param if_revision: write only if the key is at this revision (0: only if it does not exist); raises
            :class:`Conflict` otherwise
        :param lease: delete the key when this lease ends
        :param lock: write only while this lock is held; raises :class:`LockLost` otherwise

        >>> entry = await store.entry("colour")
        >>> await store.set("colour", "blue", if_revision=entry.revision)
        6
        """
        if if_revision is None and lease is None and lock is None:
            command = b"\x01" + sized(encoded(key), 4) + encoded(value)
            answer = await self._command(command, timeout)
            answer.fields.number(1)
            return Revision(answer.fields.number(), answer.cluster)
        outcome = await self._if(txn.set(key, value, lease=lease), key, if_revision, lock, timeout)
        return outcome.revision

    async def clear(
        self,
        key: Text,
        *,
        if_revision: int | None = None,
        lock: txn.HeldLock | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Deletes a key, and returns whether it existed. The conditions work as in :meth:`set`.

        >>> await store.clear("colour")
        True
        """
        outcome = await self._if(txn.clear(key), key, if_revision, lock, timeout)
        return bool(outcome.results[0])

    async def add(self, key: Text, amount: int = 1, *, timeout: float | None = None) -> int:
        """Adds to a counter and returns the new value. A missing key counts as 0.

        >>> await store.add("visits")
        1
        """
        return int((await self.transact([txn.add(key, amount)], timeout=timeout)).results[0])

    async def _if(
        self,
        do: txn.Operation,
        key: Text,
        revision: int | None,
        lock: txn.HeldLock | None,
        timeout: float | None,
    ) -> Outcome:
        when = [txn.held(lock)] if lock else []
        if revision is not None:
            when.append(txn.compare(key, "revision", "==", revision))
        outcome = await self.transact([do], when=when, timeout=timeout)
        if not outcome:
            raise error_of("CAS_FAILED", f"{name(encoded(key))} is not at revision {revision}")
        return outcome

    async def transact(
        self,
        do: Iterable[txn.Operation],
        *,
        when: Iterable[txn.Condition] = (),
        otherwise: Iterable[txn.Operation] = (),
        timeout: float | None = None,
    ) -> Outcome:
        """Atomically runs ``do`` if all conditions in ``when`` hold, and ``otherwise`` if not.

        >>> from zmesh import txn
        >>> outcome = await store.transact(
        ...     [txn.set("colour", "blue"), txn.add("changes")],
        ...     when=[txn.compare("colour", "value", "==", "green")],
        ...     otherwise=[txn.get("colour")],
        ... )
        >>> outcome.ok, outcome.results
        (True, [None, 1])
        """
        parts: tuple[_Part, ...] = (tuple(when), tuple(do), tuple(otherwise))
        command, clusters = b"\x03", set()
        for part in parts:
            command += number(len(part), 1) + b"".join(item.data for item in part)
            clusters |= {item.cluster for item in part if item.cluster}
        if len(clusters) > 1:
            raise error_of("OTHER_CLUSTER", "the revisions, leases or locks belong to different clusters")
        fields, cluster = await self._command(command, timeout, clusters.pop() if clusters else None)
        fields.number(1)
        revision = Revision(fields.number(), cluster)
        failed = None
        if fields.number(1):
            failed = fields.number(1)
            fields.number()
        results = [result(fields, cluster) for _ in range(fields.number(1))]
        return Outcome(failed is None, revision, results, failed)

    def list(
        self,
        prefix: Text = "",
        *,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[Entry]:
        """Iterates over the entries with this prefix, in key order and at a single revision.

        >>> async for entry in store.list("user/"):
        ...     print(entry.key, entry.text)
        """
        flags = 1 * keys_only + 2 * reverse
        return self._pages(encoded(prefix), flags, limit, revision, timeout)

    async def _pages(
        self,
        prefix: bytes,
        flags: int,
        limit: int | None,
        revision: int | None,
        timeout: float | None,
    ) -> AsyncIterator[Entry]:
        first, behind = _ends(txn.range_of(prefix))
        while limit is None or limit > 0:
            most = _PAGE if limit is None else min(limit, _PAGE)
            selection = number(flags, 1) + number(revision or 0) + number(most, 4) + number(1 << 20, 4)
            answer = await self._query(
                b"\x03" + selection + sized(first, 2) + sized(behind, 2), timeout, revision
            )
            answer.fields.number(1)
            revision, _count, further, entries = page(answer.fields, answer.cluster)
            for entry in entries:
                yield entry
            if not further:
                return
            if limit is not None:
                limit -= len(entries)
            if flags & 2:  # In reverse order, the next page ends with this key.
                behind = further + b"\0"
            else:
                first = further

    async def count(self, prefix: Text = "", *, timeout: float | None = None) -> int:
        """Returns the number of keys with this prefix.

        >>> await store.count("user/")
        2
        """
        selection = b"\x04" + number(0) + number(0, 4) + number(0, 4)
        answer = await self._query(b"\x03" + selection + txn.range_of(prefix), timeout)
        answer.fields.number(1)
        return page(answer.fields, answer.cluster)[1]

    def watch(
        self,
        prefix: Text = "",
        *,
        key: Text | None = None,
        after: int | None = None,
        previous: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Watches the keys with this prefix. Delivers each change once and in order, across failovers.

        The watch starts when it is entered, or on the first iteration.

        :param key: watch only this key, instead of a prefix
        :param after: start after this revision instead of now; raises :class:`Gone` if it is no longer in the
            history
        :param timeout: stop iterating after this many seconds without a change

        >>> async with store.watch("user/") as changes:
        ...     async for change in changes:
        ...         print(change.revision, change.key, change.value)
        """
        only = None if key is None else sized(encoded(key), 2) + sized(encoded(key) + b"\0", 2)
        return Watch(self, only or txn.range_of(prefix), after, previous, timeout)

    def lease(self, ttl: float = 10.0, *, timeout: float | None = None) -> Lease:
        """Returns a lease as a context manager. Keys attached to the lease are deleted when it ends.

        The lease is renewed in the background until the block exits.

        :param ttl: seconds after which the lease expires if this program dies

        >>> async with store.lease(ttl=10) as lease:
        ...     await store.set("workers/7", "here", lease=lease)
        """
        return Lease(self, ttl, timeout)

    def lock(self, lock_name: str, *, ttl: float = 10.0, timeout: float | None = None) -> Lock:
        """Returns a distributed lock as a context manager.

        The store refuses writes with ``lock=`` once the lock has passed to another holder. External resources
        are not protected unless they check the fencing token, :attr:`Lock.token`.

        :param ttl: seconds after which the lock is released if this program dies
        :param timeout: seconds to wait for the lock

        >>> async with store.lock("nightly", timeout=60) as lock:
        ...     await store.set("last-run", "today", lock=lock)
        """
        return Lock(self, lock_name, ttl, timeout)

    async def _query(self, query: bytes, timeout: float | None, revision: int | None = None) -> Answer:
        cluster = getattr(revision, "cluster", None)
        return checked(await self._service.query(query, self._node._deadline(timeout), cluster=cluster))

    async def _command(self, command: bytes, timeout: float | None, cluster: str | None = None) -> Answer:
        return checked(await self._service.command(command, self._node._deadline(timeout), cluster=cluster))


class Watch(Stream[Change]):
    """An iterator over changes to keys; see :meth:`Store.watch`."""

    def __init__(
        self, store: Store, keys: bytes, after: int | None, previous: bool, timeout: float | None
    ) -> None:
        super().__init__(timeout)
        self._store, self._keys, self._previous = store, keys, previous
        self._cluster: str | None = getattr(after, "cluster", None)
        self._position = None if after is None else number(after + 1) + number(0, 4)

    async def __aenter__(self) -> Watch:
        await self._begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._ready.clear()

    async def _begin(self, timeout: float | None = None) -> None:
        if self._position is None:
            answer = await self._store._query(b"\x08", timeout)
            answer.fields.number(1)
            self._position = number(answer.fields.number() + 1) + number(0, 4)
            self._cluster = answer.cluster

    async def _fetch(self, deadline: float) -> None:
        await self._begin(deadline - time.monotonic())
        assert self._position is not None, "`_begin` sets the position"
        query = b"\x05" + number(self._previous, 1) + self._position + number(_PAGE, 4) + number(1 << 20, 4)
        service = self._store._service
        answer = checked(
            await service.query(query + self._keys, deadline, how="query.wait", cluster=self._cluster)
        )
        fields, cluster = answer
        fields.number(1)
        self._position = fields.take(12)
        self._cluster = self._cluster or cluster
        fields.number()
        for _ in range(fields.number(4)):
            revision, key = Revision(fields.number(), cluster), name(fields.sized(2))
            entry, previous = optional(fields, cluster), optional(fields, cluster)
            self._ready.append(Change(key, entry.value if entry else None, revision, entry, previous))


def _ends(keys: bytes) -> tuple[bytes, bytes]:
    fields = Fields(keys)
    return fields.sized(2), fields.sized(2)
