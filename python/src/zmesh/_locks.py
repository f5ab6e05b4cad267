"""Leases and locks of the store."""

from __future__ import annotations

import contextlib
import secrets
import time
from typing import TYPE_CHECKING

from ._entries import Revision
from ._service import Answer
from ._wire import number
from .errors import Error, Gone, LockLost, error_of

if TYPE_CHECKING:
    from ._store import Store


def _unless_failed(error: BaseException | None) -> contextlib.AbstractContextManager[None]:
    """Suppresses cleanup errors while another exception is propagating."""
    return contextlib.suppress(Error) if error else contextlib.nullcontext()


class Lease:
    """A lease that is kept alive in the background; see :meth:`Store.lease`."""

    id: Revision
    """The lease id."""

    def __init__(self, store: Store, ttl: float, timeout: float | None) -> None:
        self._store, self._ttl, self._timeout = store, ttl, timeout
        self._kept = float("-inf")
        self._ended = store._node._runtime.signal()
        self._gone: Error | None = None

    @property
    def alive(self) -> bool:
        """Whether the lease is guaranteed to be alive, according to the local clock."""
        return self._gone is None and time.monotonic() < self._kept + self._ttl

    async def __aenter__(self) -> Lease:
        began = time.monotonic()
        answer = await self._store._command(b"\x04" + number(int(self._ttl * 1000)), self._timeout)
        self.id, self._kept = Revision(_lease_row(answer)[0], answer.cluster), began
        self._store._node._runtime.spawn(self._keep())
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with _unless_failed(error):
            await self.end()

    async def end(self, *, timeout: float | None = None) -> None:
        """Revokes the lease and deletes its keys. Raises :class:`LockLost` if it has already ended.

        >>> await lease.end()
        """
        self._ended.set()
        self._kept = float("-inf")
        if self._gone:
            raise self._gone
        await self._store._command(b"\x06" + number(self.id), timeout, self.id.cluster)

    async def _keep(self) -> None:
        """Background task: renews the lease until it ends."""
        pause = self._ttl / 3
        while not await self._ended.wait(pause):
            began = time.monotonic()
            try:
                await self._store._command(b"\x05" + number(self.id), self._ttl / 3, self.id.cluster)
                self._kept, pause = began, self._ttl / 3
            except Error as error:
                if not error.retry or error.code == "SHUTTING_DOWN":
                    self._gone = error
                    return
                pause = self._ttl / 30


class Lock:
    """A distributed lock; see :meth:`Store.lock`."""

    key: str
    """The store key that represents this holder."""
    token: Revision
    """The fencing token, which increases with each holder."""

    def __init__(self, store: Store, lock_name: str, ttl: float, timeout: float | None) -> None:
        self.name = lock_name
        self._store, self._ttl, self._timeout = store, ttl, timeout
        self._lease: Lease | None = None

    @property
    def held(self) -> bool:
        """Whether the lock is guaranteed to be held, according to the local clock."""
        return self._lease is not None and self._lease.alive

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
        if self._lease:
            raise RuntimeError(f"the lock {self.name} is already held")
        deadline = self._store._node._deadline(self._timeout)
        lease = await self._store.lease(self._ttl, timeout=self._timeout).__aenter__()
        try:
            self.key = f"_lock/{self.name}/{secrets.randbits(64):016x}"
            left = max(0.1, deadline - time.monotonic())
            self.token = await self._store.set(self.key, self._store._node.id, lease=lease, timeout=left)
            while await self._is_behind(deadline):
                if not lease.alive:
                    raise error_of("LOCK_LOST", f"lost the queue position for the lock {self.name}")
        except BaseException:
            with contextlib.suppress(Error):  # The lease will expire anyway.
                await lease.end()
            raise
        self._lease = lease

    async def _is_behind(self, deadline: float) -> bool:
        """Waits until the predecessor in the queue is gone. Returns False if there is none."""
        before = None
        async for entry in self._store.list(f"_lock/{self.name}/", keys_only=True):
            if entry.created < self.token and (before is None or entry.created > before.created):
                before = entry
        if before is None:
            return False
        left = deadline - time.monotonic()
        try:
            async for change in self._store.watch(key=before.key, after=before.revision, timeout=left):
                if change.value is None:
                    return True
        except Gone:
            return True  # The history was compacted: read the queue again.
        text, step = f"another client holds the lock {self.name}", "increase the timeout, or try again later"
        raise error_of("REQUEST_TIMEOUT", text, effect="none", next_step=step)

    async def release(self) -> None:
        """Releases the lock. Raises :class:`LockLost` if it was already lost.

        >>> await lock.release()
        """
        lease, self._lease = self._lease, None
        if lease is None:
            raise RuntimeError(f"the lock {self.name} is not held")
        try:
            await lease.end()
        except LockLost as error:
            raise error_of("LOCK_LOST", f"the lock {self.name} was lost before it was released") from error


def _lease_row(answer: Answer) -> tuple[int, int]:
    answer.fields.number(1)
    answer.fields.number()
    if answer.fields.number(4) != 1:
        raise error_of("INVALID_PAYLOAD", "the response contains no lease", effect="applied")
    return answer.fields.number(), answer.fields.number()
