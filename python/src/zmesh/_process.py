"""What happens to open nodes when the interpreter exits or the process forks."""

from __future__ import annotations

import _socket
import _thread
import atexit
import contextlib
import functools
import os
import sys
import threading
from urllib.parse import urlsplit

from . import _native, _warnings
from ._connection import Connection
from ._runtime import wait

_OPEN: dict[Connection, _thread.LockType | None] = {}
"""The open nodes, oldest first, with the lock of their thread. A node runs even if nothing refers to it."""
_THREAD_END_SECONDS = 0.1
"""How long a closed node waits for its thread, which a handler of `logging` may block."""
_LOCKS: dict[int, threading.RLock] = {}


def opened(connection: Connection) -> None:
    """Keeps a node running until it is closed or the interpreter exits."""
    _OPEN[connection] = _warnings.follow(connection.node)
    _stop_with_child(os.getpid())


def closed(connection: Connection) -> None:
    """Forgets a node that has stopped."""
    connection.free()
    # If the thread still asked for the GIL during a fork in C, the child would wait for it forever.
    if running := _OPEN.pop(connection, None):
        running.acquire(timeout=_THREAD_END_SECONDS)
    _warnings.flush()


def lock() -> threading.RLock:
    """Returns a lock of this process. An inherited one may be held by a thread that the fork left behind."""
    return _LOCKS.setdefault(os.getpid(), threading.RLock())


def _stop_all() -> None:
    """Completes the drains in progress. The other nodes then send what is queued, and a goodbye."""
    own = [it for it in list(_OPEN) if it.is_open]
    for connection in own:
        if connection.awaits_drain:
            wait(connection.node.stopped())
    for connection in own:
        wait(connection.node.stop())
    _warnings.flush()


@functools.cache
def _stop_with_child(_process_id: int) -> None:
    """Replaces `atexit`, which the children that `multiprocessing` forks skip. It runs once per process."""
    if "multiprocessing" in sys.modules:
        import multiprocessing.util

        if multiprocessing.parent_process() and multiprocessing.get_start_method(allow_none=True) != "spawn":
            multiprocessing.util.Finalize(None, _stop_after_threads, exitpriority=-sys.maxsize)


def _stop_after_threads() -> None:
    """A child runs its finalizers before it waits for its threads, which may still use the nodes."""
    ending = threading.main_thread(), threading.current_thread()

    def running() -> list[threading.Thread]:
        return [it for it in threading.enumerate() if it.is_alive() and not it.daemon and it not in ending]

    def stop() -> None:
        while others := [it for it in running() if it is not threading.current_thread()]:
            others[0].join()
        _stop_all()

    if running():
        threading.Thread(target=stop, name="zmesh exit", daemon=False).start()
    else:
        _stop_all()


class _Exit:
    """The exit handler. `atexit` releases it after all handlers, which may still use daemon threads."""

    has_run = False

    def __call__(self) -> None:
        self.has_run = True
        _stop_all()

    def __del__(self) -> None:
        if self.has_run:
            _native.exiting()


def abandon_inherited() -> None:
    """Leaves the parent's nodes to it, and frees their ports for its successor.

    A fork in C runs no hook, so this is also called before a node is opened.
    """
    bound = set()
    for connection in [it for it in list(_OPEN) if it.is_inherited]:
        _OPEN.pop(connection, None)
        bind = urlsplit(connection.settings.listens_on or "")
        if bind.scheme == "tcp":
            bound.add((bind.hostname, bind.port or urlsplit(connection.address or "").port))
    if bound:
        timeout = _socket.getdefaulttimeout()
        _socket.setdefaulttimeout(None)  # Otherwise, inspecting a socket would make it non-blocking.
        with contextlib.suppress(OSError):
            for descriptor in map(int, os.listdir("/dev/fd")):
                _close_if_bound(descriptor, bound)
        _socket.setdefaulttimeout(timeout)


def _close_if_bound(descriptor: int, bound: set[tuple[str | None, int | None]]) -> None:
    try:
        found = _socket.socket(fileno=descriptor)  # The class that gevent substitutes would modify it.
    except OSError:
        return
    if found.family in (_socket.AF_INET, _socket.AF_INET6) and found.type == _socket.SOCK_STREAM:
        host, port = found.getsockname()[:2]
        if any((name, port) in bound for name in (host, "*", "0.0.0.0", "::", "localhost")):
            found.close()
    found.detach()


atexit.register(_Exit())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=abandon_inherited)
