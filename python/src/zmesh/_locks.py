"""Leases and locks of the store."""

from __future__ import annotations

import contextlib
import copy
import os
import weakref
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass

from . import _native
from ._connection import Owner
from ._entries import Revision
from ._time import Duration
from .errors import Error, LockLost, _error_of


def _unless_failed(error: BaseException | None) -> contextlib.AbstractContextManager[None]:
    """Suppresses cleanup errors while another exception is propagating."""
    return contextlib.suppress(Error) if error else contextlib.nullcontext()


class Lease:
    """A lease that is kept alive in the background; see :meth:`Kv.lease`."""

    id: Revision
    """The lease id."""

    def __init__(self, node: Owner, ttl: Duration, timeout: Duration | None) -> None:
        self._node, self._ttl, self._timeout = node, ttl, timeout
        self._native: _native.Lease | None = None

    @property
    def alive(self) -> bool:
        """Whether the lease is guaranteed to be alive, according to the local clock."""
        return self._native is not None and self._native.is_alive()

    async def __aenter__(self) -> Lease:
        connection = self._node._connection
        granted = await self._node._runtime.wait(connection.kv.lease(self._ttl, self._timeout))
        connection.held.add(granted)
        self._native = granted
        self.id = Revision(*granted.id)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with _unless_failed(error):
            await self.revoke()

    async def revoke(self, *, timeout: Duration | None = None) -> None:
        """Revokes the lease and deletes its keys. Raises :class:`LockLost` if it has already ended.

        >>> await lease.revoke()
        """
        if self._native is None:
            raise RuntimeError("use the lease as a context manager: `with kv.lease() as lease`")
        revoked = self._native.revoke(timeout)
        self._node._connection.held.discard(self._native)
        await self._node._runtime.wait(revoked)


@dataclass(eq=False)
class _Acquisition:
    native: _native.Lock
    caller: tuple[int, object]
    """The process, and the thread or task."""
    is_first: bool
    is_released: bool = False
    is_block: bool = False
    """Whether a `with` block has acquired it, and will release it."""


_acquisitions: ContextVar[Mapping[Lock, _Acquisition]] = ContextVar("zmesh_locks")
"""The acquisitions under which the code runs. A task keeps those from the time of its creation."""
_refusals: ContextVar[tuple[weakref.ref[Lock], ...]] = ContextVar("zmesh_refused_locks", default=())
"""The locks that the code has last failed to acquire."""


class Lock:
    """A distributed lock; see :meth:`Kv.lock` and :meth:`Kv.elect`.

    Threads and tasks may share the object. They then wait for each other. Entering or acquiring it returns
    an object for that one acquisition, which any thread or task may pass as ``lock=``.
    """

    def __init__(
        self, node: Owner, lock_name: str, value: bytes | None, ttl: Duration, timeout: Duration | None
    ) -> None:
        self.name = lock_name
        self._node, self._value, self._ttl = node, value, ttl
        self._timeout = node.timeout if timeout is None else timeout
        self._holds: dict[tuple[int, object], _Acquisition] = {}
        """The acquisitions that are not released, by process and caller. All but the last are lost."""
        self._latest: _Acquisition | None = None
        self._shared: Lock | None = None
        """In the object for one acquisition, the object that it came from."""

    @property
    def key(self) -> str:
        """The store key that represents this holder."""
        return self._acquired().key

    @property
    def token(self) -> Revision:
        """The fencing token, which increases with each holder."""
        return Revision(*self._acquired().token)

    @property
    def held(self) -> bool:
        """Whether the lock is guaranteed to be held. Once it is lost or broken, it stays lost."""
        return self.time_left > 0

    @property
    def time_left(self) -> float:
        """Seconds for which the lock is held even without another renewal, unless it is broken."""
        held = self._own()
        return held.native.time_left() if held else 0.0

    async def __aenter__(self) -> Lock:
        bound = await self.acquire()
        self._holds[self._caller()].is_block = True
        return bound

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with _unless_failed(error):
            await self.release()

    async def acquire(self) -> Lock:
        """Waits for the lock, and returns this acquisition. Raises :class:`DeadlineExceeded` on timeout.

        >>> await lock.acquire()
        """
        caller, connection = self._caller(), self._node._connection
        if caller in self._holds:
            raise RuntimeError(f"the lock {self.name} is already held")
        value = connection.node.id if self._value is None else self._value
        refused = tuple(it for it in _refusals.get() if it() not in (None, self))
        _refusals.set((*refused, weakref.ref(self)))
        held = await self._node._runtime.wait(connection.kv.lock(self.name, value, self._ttl, self._timeout))
        if held is None:
            text = f"another client holds the lock {self.name}, or the store has not answered in time"
            step = "increase the timeout, or try again later"
            raise _error_of("REQUEST_TIMEOUT", text, effect="none", next_step=step)
        _refusals.set(refused)
        connection.held.add(held)
        shared, bound = self._shared or self, copy.copy(self)
        acquisition = _Acquisition(held, caller, is_first=shared._latest is None)
        shared._latest = bound._latest = self._holds[caller] = acquisition
        bound._shared = shared
        others = {lock: it for lock, it in _acquisitions.get({}).items() if not it.is_released}
        _acquisitions.set({**others, self: acquisition, shared: acquisition})
        return bound

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns False if it is still held after ``timeout``.

        >>> await lock.wait_lost(timeout=0.1)
        False
        """
        held = self._own()
        if held is None or not held.native.time_left():
            return True
        return await self._node._runtime.wait(held.native.ended(timeout))

    async def release(self) -> None:
        """Releases the lock. Raises :class:`LockLost` if it was already lost.

        >>> await lock.release()
        """
        held = self._own()
        is_taken = held and (held.is_block or len(self._holds) > 1) and not self._is_known()
        if held is None or held.is_released or is_taken:
            raise RuntimeError(f"the lock {self.name} is not held by this caller")
        released = held.native.release()
        held.is_released = True
        self._holds.pop(held.caller, None)
        self._node._connection.held.discard(held.native)
        try:
            await self._node._runtime.wait(released)
        except LockLost as error:
            raise _error_of("LOCK_LOST", f"the lock {self.name} was lost before it was released") from error

    def _caller(self) -> tuple[int, object]:
        return os.getpid(), self._node._runtime.caller()

    def _own(self) -> _Acquisition | None:
        """The caller's acquisition. One that has never asked for the lock observes the latest."""
        if weakref.ref(self) in _refusals.get() and self._shared is None:
            return None
        return _acquisitions.get({}).get(self, self._latest)

    def _is_known(self) -> bool:
        """Whether the object or the context names the acquisition that the caller means."""
        return self._shared is not None or self in _acquisitions.get({})

    def _acquired(self) -> _native.Lock:
        """The acquisition that fences a write. The latest of several may be that of a successor."""
        held = self._own()
        if held is None:
            raise AttributeError(f"the lock {self.name} has not been acquired")
        if not (held.is_first or self._is_known()):
            text = f"this thread or task runs under none of the acquisitions of the lock {self.name}"
            raise _error_of(
                "LOCK_LOST", text, next_step="pass it the object that `with` or `acquire` returns"
            )
        return held.native
