"""Leases and locks of the store."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING

from . import _native
from ._entries import Revision
from .errors import Error, LockLost, error_of

if TYPE_CHECKING:
    from ._store import Kv


def _unless_failed(error: BaseException | None) -> contextlib.AbstractContextManager[None]:
    """Suppresses cleanup errors while another exception is propagating."""
    return contextlib.suppress(Error) if error else contextlib.nullcontext()


class Lease:
    """A lease that is kept alive in the background; see :meth:`Kv.lease`."""

    id: Revision
    """The lease id."""

    def __init__(self, store: Kv, ttl: float, timeout: float | None) -> None:
        self._store, self._ttl, self._timeout = store, ttl, timeout
        self._native: _native.Lease | None = None

    @property
    def alive(self) -> bool:
        """Whether the lease is guaranteed to be alive, according to the local clock."""
        return self._native is not None and self._native.is_alive()

    async def __aenter__(self) -> Lease:
        connection = self._store._node._connection
        granted = await self._store._runtime.wait(connection.kv.lease(self._ttl, self._timeout))
        connection.held.add(granted)
        self._native = granted
        self.id = Revision(*granted.id)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with _unless_failed(error):
            await self.revoke()

    async def revoke(self, *, timeout: float | None = None) -> None:
        """Revokes the lease and deletes its keys. Raises :class:`LockLost` if it has already ended.

        >>> await lease.revoke()
        """
        if self._native is None:
            raise RuntimeError("use the lease as a context manager: `with kv.lease() as lease`")
        revoked = self._native.revoke(timeout)
        self._store._node._connection.held.discard(self._native)
        await self._store._runtime.wait(revoked)

    end = revoke


class Lock:
    """A distributed lock; see :meth:`Kv.lock` and :meth:`Kv.elect`.

    Threads and tasks may share the object. They then wait for each other, and each sees its own token.
    """

    def __init__(
        self, store: Kv, lock_name: str, value: bytes | None, ttl: float, timeout: float | None
    ) -> None:
        self.name = lock_name
        self._store, self._value, self._ttl = store, value, ttl
        self._timeout = store._node.timeout if timeout is None else timeout
        self._holds: dict[tuple[int, object], _native.Lock] = {}
        """The acquisitions that are not released, by process and caller. All but the last are lost."""
        self._latest: _native.Lock | None = None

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
        return held.time_left() if held else 0.0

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
        caller, connection = self._caller(), self._store._node._connection
        if caller in self._holds:
            raise RuntimeError(f"the lock {self.name} is already held")
        value = connection.node.id if self._value is None else self._value
        held = await self._store._runtime.wait(connection.kv.lock(self.name, value, self._ttl, self._timeout))
        if held is None:
            text = f"another client holds the lock {self.name}, or the store has not answered in time"
            step = "increase the timeout, or try again later"
            raise error_of("REQUEST_TIMEOUT", text, effect="none", next_step=step)
        connection.held.add(held)
        self._latest = self._holds[caller] = held

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released. Returns False if it is still held after ``timeout``.

        >>> await lock.wait_lost(timeout=0.1)
        False
        """
        held = self._own()
        return not held or not held.time_left() or await self._store._runtime.wait(held.ended(timeout))

    async def release(self) -> None:
        """Releases the lock. Raises :class:`LockLost` if it was already lost.

        >>> await lock.release()
        """
        held = self._own()
        holders = [caller for caller, it in self._holds.copy().items() if it is held]
        if held is None or not holders:
            raise RuntimeError(f"the lock {self.name} is not held")
        released = held.release()
        self._holds.pop(holders[0], None)
        self._store._node._connection.held.discard(held)
        try:
            await self._store._runtime.wait(released)
        except LockLost as error:
            raise error_of("LOCK_LOST", f"the lock {self.name} was lost before it was released") from error

    def _caller(self) -> tuple[int, object]:
        return os.getpid(), self._store._runtime.caller()

    def _own(self) -> _native.Lock | None:
        """The caller's acquisition, or else the latest: one thread may acquire what another releases."""
        return self._holds.get(self._caller(), self._latest)

    def _acquired(self) -> _native.Lock:
        if held := self._own():
            return held
        raise AttributeError(f"the lock {self.name} has not been acquired")
