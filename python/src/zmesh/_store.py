"""`zmesh.aio.Kv`: the key-value store, its watches, leases and locks."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from . import _native, txn
from ._connection import Owner
from ._entries import Change, Entry, Outcome, Revision, Text
from ._idempotency import IdempotencyKey, once
from ._job_values import NewJobs
from ._locks import Lease, Lock
from ._native import encoded
from ._runtime import Runtime, Turns
from ._stream import Stream
from ._time import Duration, seconds
from ._tracing import traced
from .errors import _error_of

if TYPE_CHECKING:
    from ._native import Store as NativeStore

_Key = TypeVar("_Key", bound=Text)


class Kv:
    """The linearizable key-value store: a read sees every write acknowledged before it.

    Keys are text. Values are bytes; text is stored as UTF-8, and any other type is a `TypeError`. An
    unanswered write is retried and deduplicated. All methods accept a ``timeout`` in seconds.

    A write with an ``idempotency_key`` is applied once, even if another process repeats it within ten
    minutes, and returns the first result. Reusing the key for other content raises ``SERIAL_MISMATCH``.

    >>> await node.kv.set("colour", "green")
    5
    >>> await node.kv.get("colour")
    b'green'
    """

    def __init__(self, node: Owner) -> None:
        self._node, self._runtime = node, node._runtime

    @property
    def _native(self) -> NativeStore:
        return self._node._connection.kv

    def _writer(
        self, when: Sequence[txn.Condition], key: IdempotencyKey | None, content: object
    ) -> NativeStore:
        """Returns the client for a write. A lock is no part of its content: a retry may hold another."""
        connection = self._node._connection
        if any(it.kind == "held" and it.key in connection.inherited_locks for it in when):
            raise _error_of("LOCK_LOST", "the lock belongs to the parent process of a fork")
        if key is None:
            return connection.kv
        conditions = [(it.kind, it.key, it.how, it.operand) for it in when if it.kind != "held"]
        return connection.kv.once(once(key, "", [conditions, content]))

    async def get(self, key: Text, *, timeout: Duration | None = None) -> bytes | None:
        """Returns the value of a key, or None if the key does not exist. A collection is ``WRONG_TYPE``.

        >>> await kv.get("colour")
        b'green'
        """
        return await self._runtime.wait(self._native.get(key, timeout))

    async def entry(
        self, key: Text, *, revision: int | None = None, timeout: Duration | None = None
    ) -> Entry | None:
        """Returns a key's value and metadata, or None. With ``revision``, reads as of that revision.

        A collection has no value, and raises an error with the code ``WRONG_TYPE``.

        >>> (await kv.entry("colour")).revision
        5
        """
        entry = await self.describe(key, revision=revision, timeout=timeout)
        if entry and entry.kind != "string":
            raise _error_of("WRONG_TYPE", f"{entry.key} holds a {entry.kind}")
        return entry

    async def describe(
        self, key: Text, *, revision: int | None = None, timeout: Duration | None = None
    ) -> Entry | None:
        """Like :meth:`entry`, for a key of any type. The value of a collection is a description.

        >>> entry = await kv.describe("colour")
        >>> entry.kind, entry.ttl
        ('string', None)
        """
        return await self._runtime.wait(self._native.describe(key, revision, timeout))

    async def set(
        self,
        key: Text,
        value: Text,
        *,
        ttl: Duration | None = None,
        if_revision: int | None = None,
        lease: txn.HeldLease | None = None,
        lock: txn.HeldLock | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> Revision:
        """Sets a key, and returns the revision of the change. The write replaces the key's type and expiry.

        :param ttl: delete the key after this many seconds
        :param if_revision: write only if the key is at this revision (0: only if it does not exist); raises
            :class:`Conflict` otherwise
        :param lease: delete the key when this lease ends
        :param lock: write only while this lock is held; raises :class:`LockLost` otherwise

        >>> entry = await kv.entry("colour")
        >>> await kv.set("colour", "blue", if_revision=entry.revision)
        6
        """
        if ttl is None and if_revision is None and lease is None and lock is None and idempotency_key is None:
            return Revision(*await self._runtime.wait(self._native.set(key, value, timeout)))
        write = txn.set(key, value, lease=lease, ttl=None if ttl is None else seconds(ttl))
        return (await self._if(write, if_revision, lock, idempotency_key, timeout)).revision

    async def clear(
        self,
        key: Text,
        *,
        if_revision: int | None = None,
        lock: txn.HeldLock | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Deletes a key, and returns whether it existed. The conditions work as in :meth:`set`.

        >>> await kv.clear("colour")
        True
        """
        outcome = await self._if(txn.clear(key), if_revision, lock, idempotency_key, timeout)
        return bool(outcome.results[0])

    delete = clear

    async def get_many(
        self, keys: Iterable[Text], *, revision: int | None = None, timeout: Duration | None = None
    ) -> list[bytes | None]:
        """Returns the values of up to 10,000 keys in the same order, with None for a missing key.

        All keys are read at one revision: the latest, or ``revision``. A collection is ``WRONG_TYPE``.

        >>> await kv.get_many(["colour", "missing"])
        [b'green', None]
        """
        return await self._runtime.wait(self._native.get_many(_listed(keys), revision, timeout))

    async def describe_many(
        self, keys: Iterable[Text], *, revision: int | None = None, timeout: Duration | None = None
    ) -> list[Entry | None]:
        """Like :meth:`get_many`, but returns entries of any type, as :meth:`describe` does.

        >>> [entry and entry.revision for entry in await kv.describe_many(["colour", "missing"])]
        [5, None]
        """
        return await self._runtime.wait(self._native.describe_many(_listed(keys), revision, timeout))

    async def set_many(
        self,
        items: Mapping[_Key, Text] | Iterable[tuple[Text, Text]],
        *,
        ttl: Duration | None = None,
        lease: txn.HeldLease | None = None,
        lock: txn.HeldLock | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> Revision:
        """Sets up to 128 keys atomically, and returns the revision of the change.

        ``items`` is a mapping, or pairs of which the last one for a key wins. The options work as in
        :meth:`set`, and apply to all keys. ``ttl`` and ``lock`` each lower the limit by one key.

        >>> await kv.set_many({"colour": "blue", "size": "large"})
        6
        """
        pairs: list[tuple[Text, Text]] = [*(items.items() if isinstance(items, Mapping) else items)]
        ttl = None if ttl is None else txn._checked(seconds(ttl))
        lease_id, held = None if lease is None else lease.id, txn.held(lock) if lock else None
        bound = _bound(item.cluster for item in (lease_id, held) if item is not None)
        content = idempotency_key is None or [
            "set",
            sorted({encoded(k): encoded(v) for k, v in pairs}.items()),
            ttl,
        ]
        writer = self._writer([held] if held else [], idempotency_key, content)
        operation = writer.set_many(pairs, ttl, lease_id, held, bound, timeout)
        return Revision(*await self._runtime.wait(operation))

    async def clear_many(
        self,
        keys: Iterable[Text],
        *,
        lock: txn.HeldLock | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Deletes up to 128 keys atomically, or 127 with a ``lock``, and returns how many of them existed.

        >>> await kv.clear_many(["colour", "missing"])
        1
        """
        held, bound = (txn.held(lock), lock.token) if lock else (None, None)
        listed = sorted(map(encoded, _listed(keys)))
        writer = self._writer([held] if held else [], idempotency_key, ["clear", listed])
        return await self._runtime.wait(writer.clear_many(listed, held, bound, timeout))

    async def add(
        self,
        key: Text,
        amount: int = 1,
        *,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Adds to a counter and returns the new value. A missing key counts as 0.

        >>> await kv.add("visits")
        1
        """
        outcome = await self.transact(
            [txn.add(key, amount)], idempotency_key=idempotency_key, timeout=timeout
        )
        return int(outcome.results[0])

    async def expire(
        self,
        key: Text,
        ttl: Duration,
        *,
        if_revision: int | None = None,
        lock: txn.HeldLock | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Makes a key of any type expire after ``ttl`` seconds, and returns whether it exists.

        The conditions work as in :meth:`set`.

        >>> await kv.expire("colour", 3600)
        True
        """
        outcome = await self._if(txn.expire(key, seconds(ttl)), if_revision, lock, idempotency_key, timeout)
        return bool(outcome.results[0])

    async def persist(
        self,
        key: Text,
        *,
        if_revision: int | None = None,
        lock: txn.HeldLock | None = None,
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Removes a key's expiry, and returns whether the key exists. The conditions work as in :meth:`set`.

        >>> await kv.persist("colour")
        True
        """
        outcome = await self._if(txn.persist(key), if_revision, lock, idempotency_key, timeout)
        return bool(outcome.results[0])

    async def _if(
        self,
        do: txn.Operation,
        revision: int | None,
        lock: txn.HeldLock | None,
        idempotency_key: IdempotencyKey | None,
        timeout: Duration | None,
    ) -> Outcome:
        when = [txn.held(lock)] if lock else []
        if revision is not None:
            when.append(txn.compare(do.key, "revision", "==", revision))
        outcome = await self.transact([do], when=when, idempotency_key=idempotency_key, timeout=timeout)
        if not outcome:
            raise _error_of("CAS_FAILED", f"{do.key.decode(errors='replace')} is not at revision {revision}")
        return outcome

    async def transact(
        self,
        do: Iterable[txn.Operation],
        *,
        when: Iterable[txn.Condition] = (),
        otherwise: Iterable[txn.Operation] = (),
        idempotency_key: IdempotencyKey | None = None,
        timeout: Duration | None = None,
    ) -> Outcome:
        """Atomically runs ``do`` if all conditions in ``when`` hold, and ``otherwise`` if not.

        >>> from zmesh import txn
        >>> outcome = await kv.transact(
        ...     [txn.set("colour", "blue"), txn.add("changes")],
        ...     when=[txn.compare("colour", "value", "==", "green")],
        ...     otherwise=[txn.get("colour")],
        ... )
        >>> outcome.ok, outcome.results
        (True, [None, 1])
        """
        when, do, otherwise = tuple(when), tuple(map(_with_id, do)), tuple(map(_with_id, otherwise))
        bound = _bound([item.cluster for item in when] + [item.cluster for item in do + otherwise])
        content = idempotency_key is None or [[_content(it) for it in branch] for branch in (do, otherwise)]
        writer = self._writer(when, idempotency_key, content)
        timeout = self._node.timeout if timeout is None else timeout
        if idempotency_key is not None:
            do, otherwise = (_with_ids(it, once(idempotency_key, "", content)) for it in (do, otherwise))
        do, otherwise = tuple(map(_with_trace, do)), tuple(map(_with_trace, otherwise))
        operation = writer.transact(self._node._connection.log, when, do, otherwise, bound, timeout)
        revision, failed, results, committed = await self._runtime.wait(operation)
        was_processed = committed is not None and committed.was_processed
        return Outcome(failed is None, Revision(*revision), results, failed, was_processed, committed)

    def list(
        self,
        prefix: Text = "",
        *,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        revision: int | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Entry]:
        """Iterates over the entries with this prefix, in key order and at a single revision.

        A collection is one entry; see :attr:`Entry.kind`.

        >>> async for entry in kv.list("user/"):
        ...     print(entry.key, entry.text)
        """
        pages = self._native.list(prefix, limit, bool(reverse), bool(keys_only), revision, timeout)
        return _Listing(self._runtime, pages)

    async def count(self, prefix: Text = "", *, timeout: Duration | None = None) -> int:
        """Returns the number of keys with this prefix. A collection counts as one key.

        >>> await kv.count("user/")
        2
        """
        return await self._runtime.wait(self._native.count(prefix, timeout))

    def watch(
        self,
        prefix: Text = "",
        *,
        key: Text | None = None,
        after: int | None = None,
        previous: bool = False,
        timeout: Duration | None = None,
    ) -> Watch:
        """Watches the keys with this prefix. Delivers each change once and in order, across failovers.

        The watch starts when it is entered, or on the first iteration.

        :param key: watch only this key, instead of a prefix
        :param after: start after this revision instead of now; raises :class:`Gone` if it is no longer in the
            history
        :param timeout: stop iterating after this many seconds without a change

        >>> async with kv.watch("user/") as changes:
        ...     async for change in changes:
        ...         print(change.revision, change.key, change.value)
        """
        only = None if key is None else encoded(key)
        return Watch(self, encoded(prefix), only, after, bool(previous), timeout)

    def lease(self, ttl: Duration = 10.0, *, timeout: Duration | None = None) -> Lease:
        """Returns a lease as a context manager. Keys attached to the lease are deleted when it ends.

        The lease is renewed in the background until the block exits.

        :param ttl: seconds after which the lease expires if this program dies

        >>> async with kv.lease(ttl=10) as lease:
        ...     await kv.set("workers/7", "here", lease=lease)
        """
        return Lease(self._node, ttl, timeout)

    def lock(self, lock_name: str, *, ttl: Duration = 10.0, timeout: Duration | None = None) -> Lock:
        """Returns a distributed lock as a context manager.

        The store refuses writes with ``lock=`` once the lock has passed to another holder. External resources
        are not protected unless they check the fencing token, :attr:`Lock.token`.

        :param ttl: seconds after which the lock is released if this program dies
        :param timeout: seconds to wait for the lock; 0 only tries, and `math.inf` waits indefinitely

        >>> async with kv.lock("nightly", timeout=60) as lock:
        ...     await kv.set("last-run", "today", lock=lock)
        """
        return Lock(self._node, lock_name, None, ttl, timeout)

    def elect(
        self, election: str, value: Text, *, ttl: Duration = 10.0, timeout: Duration | None = None
    ) -> Lock:
        """Returns a candidacy as a context manager, which is entered when this program is elected.

        An election is a :meth:`lock` whose holder publishes a value, such as its address.

        :param timeout: seconds to wait until elected; indefinitely by default

        >>> async with kv.elect("scheduler", "10.0.0.7:8080") as term:
        ...     await kv.set("schedule", "hourly", lock=term)
        """
        return Lock(self._node, election, encoded(value), ttl, math.inf if timeout is None else timeout)

    async def elected(self, election: str, *, timeout: Duration | None = None) -> Entry | None:
        """Returns the entry of an election's winner or a lock's holder, or None if there is none.

        Its `value` is what the winner published, and its `created` is the fencing token.

        >>> await kv.elected("scheduler")
        """
        return await self._runtime.wait(self._native.elected(election, timeout))


def _listed(keys: Iterable[Text]) -> list[Text]:
    if isinstance(keys, (str, bytes, bytearray, memoryview)):
        raise TypeError("expected a list of keys, not a single key")
    return list(keys)


def _with_id(it: txn.Operation) -> txn.Operation:
    """Gives a job the id that its caller has already read."""
    if not isinstance(it, txn.Enqueueing) or not isinstance(it.subject, NewJobs):
        return it
    vars(it)["_was_used"] = True
    return replace(it, subject=replace(it.subject, once=(int(it.id, 16), 0))) if "id" in vars(it) else it


def _with_ids(branch: tuple[txn.Operation, ...], hashes: tuple[int, int]) -> tuple[txn.Operation, ...]:
    """Has each repetition of a transaction name its jobs alike."""
    name = f"{hashes[0]} {hashes[1]}"
    return tuple(
        replace(it, subject=replace(it.subject, once=once(name, "", position)))
        if isinstance(it.subject, NewJobs) and not it.subject.once
        else it
        for position, it in enumerate(branch)
    )


def _with_trace(it: txn.Operation) -> txn.Operation:
    if isinstance(it.subject, NewJobs):
        return replace(it, subject=it.subject.traced())
    if not isinstance(it.subject, tuple):
        return it
    topic, (key, value, headers), *rest = it.subject
    return txn.Operation(it.kind, b"", subject=(topic, (key, value, traced(headers)), *rest))


def _content(it: txn.Operation) -> object:
    """What makes two operations the same write. A retry may have another lease, and another delivery."""
    subject = vars(it.subject) if isinstance(it.subject, NewJobs) else it.subject
    return it.kind, it.key, it.operand, it.previous, it.ttl, None if it.kind == "ack" else subject


def _bound(clusters: Iterable[str | None]) -> Revision | None:
    """Returns a revision of the one cluster that the arguments of a write belong to, if any."""
    bound = [Revision(0, cluster) for cluster in set(clusters) if cluster]
    if len(bound) > 1:
        raise _error_of("OTHER_CLUSTER", "the revisions, leases or locks belong to different clusters")
    return bound[0] if bound else None


class Watch(Stream[Change]):
    """An iterator over changes to keys; see :meth:`Kv.watch`."""

    def __init__(
        self,
        store: Kv,
        prefix: bytes,
        key: bytes | None,
        after: int | None,
        previous: bool,
        timeout: Duration | None,
    ) -> None:
        super().__init__(timeout)
        self._store, self._runtime = store, store._runtime
        self._arguments = prefix, key, after, previous

    async def __aenter__(self) -> Watch:
        await self._begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Does nothing: replicas keep no state for a watch."""

    async def _open(self) -> _native.Source[Any]:
        return await self._runtime.wait(self._store._native.watch(*self._arguments))


class _Listing:
    """The entries of a listing. Unlike a generator, it survives the cancellation of a step."""

    def __init__(self, runtime: Runtime, pages: _native.Pages) -> None:
        self._runtime, self._pages, self._turns = runtime, pages, Turns()
        self._ready: deque[Entry] = deque()

    def __aiter__(self) -> _Listing:
        return self

    async def __anext__(self) -> Entry:
        if self._turns.is_over(self._runtime):
            await asyncio.sleep(0)
        while not self._ready:
            page = await self._runtime.wait(self._pages.next())
            if page is None:
                raise StopAsyncIteration
            self._ready.extend(page)
        return self._ready.popleft()

    def next_ready(self) -> Entry | None:
        """Returns the next entry if it has arrived."""
        return self._ready.popleft() if self._ready else None
