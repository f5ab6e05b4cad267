"""What a node has in one process.

A forked child inherits a copy, which it never uses: it opens a connection of its own.
"""

from __future__ import annotations

import os
import sys
import time
from typing import Callable, Protocol

from . import _native
from ._development import refuse_development_members
from ._handlers import Handlers
from ._runtime import Runtime
from ._settings import AllowList, Settings

_STARTING = 1.0
"""Seconds after the start during which messages wait for the first links."""


class Connection:
    """A running node of the library, with its clients, its handlers and what it holds."""

    def __init__(
        self, settings: Settings, new_handlers: Callable[[_native.Node, AllowList | None], Handlers]
    ) -> None:
        self.settings, self.process = settings, os.getpid()
        self._pool_parent = _pool_parent()
        self.allow = settings.allow_list()
        self.node = _native.Node(settings, self.allow.text() if self.allow else None)
        if settings.missing_cluster:
            refuse_development_members(self.node, settings.missing_cluster, settings.connect)
        self.address = self.node.address()
        self.ghost_timeout = self.node.ghost_timeout()
        self.kv = _native.Store(self.node, self.node.timeout, settings.copies)
        self.log = _native.Log(self.node, self.node.timeout, settings.copies)
        self.outbox, self.documents = _native.Outbox(self.kv, self.log), _native.Documents(self.kv)
        self.handlers = new_handlers(self.node, self.allow)
        self.consumers: dict[tuple[str, str, str], Joined] = {}
        """The consumers that have joined, by topic, consumer group and name."""
        self.held: set[_native.Lease | _native.Lock] = set()
        """Leases and locks last until they are ended or the node is closed, even without a reference."""
        self.inherited_locks: set[bytes] = set()
        """The keys of the locks that other processes held when they forked this one."""
        self.starting_until = time.monotonic() + _STARTING if settings.dials else 0.0
        self.needs_link = not (settings.listens_on or settings.has_uplinks)
        """Whether nobody knows an address of the node, so that without a link it is cut off."""
        self.has_first_links = self.is_draining = self.is_closed = False
        self.awaits_drain = False
        """Whether a drain must complete before the node is closed, or the process exits."""
        if self.allow:
            self.allow.follow(self.node)

    @property
    def is_inherited(self) -> bool:
        """Whether it belongs to another process."""
        return self.process != os.getpid()

    @property
    def is_open(self) -> bool:
        """Whether it belongs to this process, and has not been closed."""
        return not (self.is_closed or self.is_inherited)

    def child_settings(self) -> Settings:
        """Returns the settings for this process, which has inherited the connection."""
        settings = self.settings.for_child(self.node.id, self.address)
        # Labels would attract the requests and ticks for the parent's handlers.
        return settings if self._child_serves() or self.handlers.is_empty() else settings.with_labels({})

    def _child_serves(self) -> bool:
        chosen = self.settings.serve_after_fork
        return _pool_parent() is self._pool_parent if chosen is None else chosen

    def succeed(self, parent: Connection) -> None:
        """Takes over from the connection that this process has inherited."""
        locks = (it for it in parent.held if isinstance(it, _native.Lock))
        self.inherited_locks = parent.inherited_locks | {_native.encoded(it.key) for it in locks}
        if parent._child_serves():
            self.handlers.adopt(parent.handlers)

    def release_all(self) -> None:
        """Starts to release the leases and locks. The stop of the node then waits for that."""
        for held in self.held.copy():
            self.held.discard(held)
            (held.release() if isinstance(held, _native.Lock) else held.revoke(None)).cancel()

    def free(self) -> None:
        """Frees what the interpreter holds for a node that has stopped."""
        self.handlers.close()
        if self.allow:
            self.allow.close()
        self.release_all()
        self.is_closed, self.awaits_drain = True, False


class Owner(Protocol):
    """What the parts of a node need of it. They keep the node, because a fork replaces its connection."""

    timeout: float
    _latest: Connection
    _runtime: Runtime

    @property
    def _connection(self) -> Connection: ...
    async def _started(self) -> None: ...


class Joined(Protocol):
    """A consumer or a worker, as a node that drains or closes sees it."""

    @property
    def _native(self) -> _native.Consumer | _native.Worker | None: ...
    def _waits_for_caller(self) -> bool: ...


def _pool_parent() -> object:
    """An object that `multiprocessing` replaces in each of its children, and other forks keep."""
    module = sys.modules.get("multiprocessing.process")
    return module and module.parent_process()
