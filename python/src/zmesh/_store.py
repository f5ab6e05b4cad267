"""`zmesh.aio.Store`: the key-value store, its watches, leases and locks."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING

from . import txn
from ._entries import (
    Annotations,
    Change,
    Entry,
    Outcome,
    Revision,
    as_collection,
    checked,
    entry_of,
    optional,
    page,
    result,
)
from ._locks import Lease, Lock
from ._service import Answer, Service
from ._stream import Stream
from ._wire import Fields, Text, encoded, name, number, sized
from .errors import Error, error_of

if TYPE_CHECKING:
    from ._node import Node

_Page = tuple[int, list[Entry]]
"""The number of matching keys in a page, and its entries."""
_PAGE = 1_000
_EXPIRY_LEVEL = 4
"""The lowest feature level at which keys can expire."""
_UNKNOWN_QUERY = b"\x03\x03"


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
        """Returns the value of a key, or None if the key does not exist. A collection is ``WRONG_TYPE``.

        >>> await store.get("colour")
        b'green'
        """
        entry = await self.entry(key, timeout=timeout)
        return entry.value if entry else None

    async def entry(
        self, key: Text, *, revision: int | None = None, timeout: float | None = None
    ) -> Entry | None:
        """Returns a key's value and metadata, or None. With ``revision``, reads as of that revision.

        A collection has no value, and raises an error with the code ``WRONG_TYPE``.

        >>> (await store.entry("colour")).revision
        5
        """
        entry = await self.describe(key, revision=revision, timeout=timeout)
        if entry and entry.kind != "string":
            raise error_of("WRONG_TYPE", f"{entry.key} holds a {entry.kind}")
        return entry

    async def describe(
        self, key: Text, *, revision: int | None = None, timeout: float | None = None
    ) -> Entry | None:
        """Like :meth:`entry`, for a key of any type. The value of a collection is a description.

        >>> entry = await store.describe("colour")
        >>> entry.kind, entry.ttl
        ('string', None)
        """
        query = b"\x02" + number(revision or 0) + encoded(key)
        answer, notes = await self._read(query, self._node._deadline(timeout), _cluster(revision))
        if answer.fields.number(1) == 2:
            return None
        answer.fields.number()
        return notes.apply(entry_of(answer.fields, answer.cluster), 0)

    async def set(
        self,
        key: Text,
        value: Text,
        *,
        ttl: float | None = None,
        if_revision: int | None = None,
        lease: txn.HeldLease | None = None,
        lock: txn.HeldLock | None = None,
        timeout: float | None = None,
    ) -> Revision:
        """Sets a key, and returns the revision of the change. The write replaces the key's type and expiry.

        :param ttl: delete the key after this many seconds
        :param if_revision: write only if the key is at this revision (0: only if it does not exist); raises
            :class:`Conflict` otherwise
        :param lease: delete the key when this lease ends
        :param lock: write only while this lock is held; raises :class:`LockLost` otherwise

        >>> entry = await store.entry("colour")
        >>> await store.set("colour", "blue", if_revision=entry.revision)
        6
        """
        if ttl is None and if_revision is None and lease is None and lock is None:
            command = b"\x01" + sized(txn._unreserved(key), 4) + encoded(value)
            answer = await self._command(command, timeout)
            answer.fields.number(1)
            return Revision(answer.fields.number(), answer.cluster)
        outcome = await self._if(txn.set(key, value, lease=lease, ttl=ttl), key, if_revision, lock, timeout)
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

    async def expire(
        self,
        key: Text,
        ttl: float,
        *,
        if_revision: int | None = None,
        lock: txn.HeldLock | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Makes a key of any type expire after ``ttl`` seconds, and returns whether it exists.

        The conditions work as in :meth:`set`.

        >>> await store.expire("colour", 3600)
        True
        """
        return bool((await self._if(txn.expire(key, ttl), key, if_revision, lock, timeout)).results[0])

    async def persist(
        self,
        key: Text,
        *,
        if_revision: int | None = None,
        lock: txn.HeldLock | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Removes a key's expiry, and returns whether the key exists. The conditions work as in :meth:`set`.

        >>> await store.persist("colour")
        True
        """
        return bool((await self._if(txn.persist(key), key, if_revision, lock, timeout)).results[0])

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
        conditions, branches = tuple(when), (tuple(do), tuple(otherwise))
        operations = branches[0] + branches[1]
        clusters = ({item.cluster for item in conditions} | {item.cluster for item in operations}) - {
            None,
            "",
        }
        if len(clusters) > 1:
            raise error_of("OTHER_CLUSTER", "the revisions, leases or locks belong to different clusters")
        is_edit = any(item.expiry for item in operations)
        command = b"\x0c" if is_edit else b"\x03"
        command += number(len(conditions), 1) + b"".join(item.data for item in conditions)
        for branch in branches:
            steps = [step for item in branch for step in (item.data, item.expiry) if step]
            command += number(len(steps), 1) + b"".join(steps)
        deadline = self._node._deadline(timeout)
        if is_edit and self._service.level() < _EXPIRY_LEVEL:
            await self._service.query(b"\x08", deadline)  # The level is unknown until a replica answers.
            await self._service.require_level(_EXPIRY_LEVEL, deadline)
        answer = await self._service.command(command, deadline, cluster=clusters.pop() if clusters else None)
        fields, cluster = checked(answer)
        fields.number(1)
        revision = Revision(fields.number(), cluster)
        failed = None
        if fields.number(1):
            failed = fields.number(1)
            fields.number()
        fields.number(1)
        results = []
        for item in branches[failed is not None]:
            own = result(fields, cluster) if item.data else None
            exists = bool(item.expiry) and result(fields, cluster) is not None
            if isinstance(own, Entry):
                own = await self._typed(own, revision, deadline)
            results.append(own if item.data else exists)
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

        A collection is one entry; see :attr:`Entry.kind`.

        >>> async for entry in store.list("user/"):
        ...     print(entry.key, entry.text)
        """
        flags = 1 * keys_only + 2 * reverse
        return _entries(self._pages(encoded(prefix), flags, limit, revision, timeout))

    async def _pages(
        self,
        prefix: bytes,
        flags: int,
        limit: int | None,
        revision: int | None,
        timeout: float | None,
    ) -> AsyncIterator[_Page]:
        first, behind = _ends(txn.range_of(prefix))
        as_of = 0
        while limit is None or limit > 0:
            most = _PAGE if limit is None else min(limit, _PAGE)
            selection = number(flags, 1) + number(revision or 0) + number(most, 4) + number(1 << 20, 4)
            query = b"\x03" + selection + sized(first, 2) + sized(behind, 2)
            answer, notes = await self._read(query, self._node._deadline(timeout), _cluster(revision), as_of)
            if not revision:  # The time of the first page decides which keys have expired.
                as_of = notes.now
            answer.fields.number(1)
            revision, count, further, entries = page(answer.fields, answer.cluster)
            yield count, [notes.apply(entry, position) for position, entry in enumerate(entries)]
            if not further:
                return
            if limit is not None:
                limit -= len(entries)
            if flags & 2:  # In reverse order, the next page ends with this key.
                behind = further + b"\0"
            else:
                first = further

    async def count(self, prefix: Text = "", *, timeout: float | None = None) -> int:
        """Returns the number of keys with this prefix. A collection counts as one key.

        >>> await store.count("user/")
        2
        """
        return sum([count async for count, _ in self._pages(encoded(prefix), 4, None, None, timeout)])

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

    async def _read(
        self, query: bytes, deadline: float, cluster: str | None, as_of: int = 0, how: str = "query"
    ) -> tuple[Answer, Annotations]:
        """Sends a query about keys, or about rows if a member of an earlier release refuses that."""
        logical = b"\x0c" + number(as_of) + query
        answer = await self._service.query(logical, deadline, how=how, cluster=cluster)
        if answer.fields.is_exactly(_UNKNOWN_QUERY):
            answer = await self._service.query(query, deadline, how=how, cluster=cluster)
        notes = Annotations.read(answer.fields)
        return checked(answer), notes

    async def _typed(self, entry: Entry, revision: Revision, deadline: float) -> Entry:
        """Adds the type to an entry that was current just before or just after ``revision``.

        Events and results have no type, and a string may look like the description of a collection. Unless
        the store confirms that it is a string, it counts as a collection.
        """
        collection = as_collection(entry)
        if collection is None:
            return entry
        for at in (max(revision - 1, entry.revision), revision):
            with contextlib.suppress(Error):
                left = deadline - time.monotonic()
                found = await self.describe(entry.key, revision=Revision(at, revision.cluster), timeout=left)
                if found and found.revision == entry.revision:
                    return entry if found.kind == "string" else collection
        return collection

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
            deadline = self._store._node._deadline(timeout)
            answer = checked(await self._store._service.query(b"\x08", deadline))
            answer.fields.number(1)
            self._position = number(answer.fields.number() + 1) + number(0, 4)
            self._cluster = answer.cluster

    async def _fetch(self, deadline: float) -> None:
        await self._begin(deadline - time.monotonic())
        assert self._position is not None, "`_begin` sets the position"
        query = b"\x05" + number(self._previous, 1) + self._position + number(_PAGE, 4) + number(1 << 20, 4)
        answer, _ = await self._store._read(query + self._keys, deadline, self._cluster, how="query.wait")
        fields, cluster = answer
        fields.number(1)
        position, changes = fields.take(12), []
        fields.number()
        lookups = self._store._node._deadline(None)
        for _index in range(fields.number(4)):
            revision, key = Revision(fields.number(), cluster), name(fields.sized(2))
            entry, previous = optional(fields, cluster), optional(fields, cluster)
            entry = entry and await self._store._typed(entry, revision, lookups)
            previous = previous and await self._store._typed(previous, revision, lookups)
            changes.append(Change(key, entry.value if entry else None, revision, entry, previous))
        # The position advances last, so that a cancelled call loses no change.
        self._position, self._cluster = position, self._cluster or cluster
        self._ready.extend(changes)


async def _entries(pages: AsyncIterator[_Page]) -> AsyncIterator[Entry]:
    async for _, entries in pages:
        for entry in entries:
            yield entry


def _cluster(revision: int | None) -> str | None:
    return getattr(revision, "cluster", None)


def _ends(keys: bytes) -> tuple[bytes, bytes]:
    fields = Fields(keys)
    return fields.sized(2), fields.sized(2)
