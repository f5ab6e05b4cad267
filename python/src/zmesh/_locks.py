"""Leases and locks of the store."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from . import _native
from ._entries import Revision, Text
from .errors import Error, LockLost, error_of

if TYPE_CHECKING:
    from ._store import Store

_HELD: dict[Lease | Lock, _native.Lease | _native.Lock] = {}
"""Leases and locks last until they are ended or their node is closed, even if nothing refers to them."""


def release_all(store: Store) -> None:
    """Starts to release the leases and locks of one node, whose stop then waits for that."""
    for holder, held in _HELD.copy().items():
        if holder._store is store:
            _HELD.pop(holder, None)
            (held.release() if isinstance(held, _native.Lock) else held.revoke(None)).cancel()


def _unless_failed(error: BaseException | None) -> contextlib.AbstractContextManager[None]:
    """Suppresses cleanup errors while another exception is propagating."""
    return contextlib.suppress(Error) if error else contextlib.nullcontext()


class Lease:
    """A lease that is kept alive in the background; see :meth:`Store.lease`."""

    id: Revision
    """The lease id."""

    def __init__(self, store: Store, ttl: float, timeout: float | None) -> None:
        self._store, self._ttl, self._timeout = store, ttl, timeout
        self._native: _native.Lease | None = None

    @property
    def alive(self) -> bool:
        """Whether the lease is guaranteed to be alive, according to the local clock."""
        return self._native is not None and self._native.is_alive()

    async def __aenter__(self) -> Lease:
        store = self._store
        granted = await store._runtime.wait(store._native.lease(self._ttl, self._timeout))
        self._native = _HELD[self] = granted
        self.id = Revision(*granted.id)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with _unless_failed(error):
            await self.end()

    async def end(self, *, timeout: float | None = None) -> None:
        """Revokes the lease and deletes its keys. Raises :class:`LockLost` if it has already ended.

        >>> await lease.end()
        """
        if self._native is None:
            raise RuntimeError("use the lease as a context manager: `with store.lease() as lease`")
        _HELD.pop(self, None)
        await self._store._runtime.wait(self._native.revoke(timeout))


class Lock:
    """A distributed lock; see :meth:`Store.lock` and :meth:`Store.elect`."""

    key: str
    """The store key that represents this holder."""
    token: Revision
    """The fencing token, which increases with each holder."""

    def __init__(self, store: Store, lock_name: str, value: Text, ttl: float, timeout: float | None) -> None:
        self.name = lock_name
        self._store, self._value, self._ttl = store, _native.encoded(value), ttl
        self._timeout = store._node.timeout if timeout is None else timeout
        self._native: _native.Lock | None = None

    @property
    def held(self) -> bool:
        """Whether the lock is guaranteed to be held. Once it is lost or broken, it stays lost."""
        return self.time_left > 0

    @property
    def time_left(self) -> float:
        """Seconds for which the lock is held even without another renewal, unless it is broken."""
        return self._native.time_left() if self._native else 0.0

    async def __aenter__(self) -> Lock:
        await self.acquire()
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with _unless_failed(error):
            await self.release()

    async def acquire(self) -> None:
        """Waits for the lock. Raises :class:`DeadlineExceeded` on timeout.

        >>> await lock.acquire()
        """
        if self._native:
            raise RuntimeError(f"the lock {self.name} is already held")
        store = self._store
        held = await store._runtime.wait(store._native.lock(self.name, self._value, self._ttl, self._timeout))
        if held is None:
            text = f"another client holds the lock {self.name}, or the store has not answered in time"
            step = "increase the timeout, or try again later"
            raise error_of("REQUEST_TIMEOUT", text, effect="none", next_step=step)
        self.key, self.token = held.key, Revision(*held.token)
        self._native = _HELD[self] = held

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released. Returns False if it is still held after ``timeout``.

        >>> await lock.wait_lost(timeout=0.1)
        False
        """
        return self._native is None or await self._store._runtime.wait(self._native.ended(timeout))

    async def release(self) -> None:
        """Releases the lock. Raises :class:`LockLost` if it was already lost.

        >>> await lock.release()
        """
        held, self._native = self._native, None
        if held is None:
            raise RuntimeError(f"the lock {self.name} is not held")
        _HELD.pop(self, None)
        try:
            await self._store._runtime.wait(held.release())
        except LockLost as error:
            raise error_of("LOCK_LOST", f"the lock {self.name} was lost before it was released") from error
