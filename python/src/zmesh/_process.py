"""What happens to open nodes when the interpreter exits or the process forks."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import socket
import sys
import threading
from urllib.parse import urlsplit

from . import _native

_OPEN: dict[_native.Node, str | None] = {}
"""The open nodes, with the addresses on which they listen. A node runs even if nothing refers to it."""
DRAINING: set[_native.Node] = set()
"""The nodes whose drain must complete before they are closed, or the process exits."""


def opened(node: _native.Node, bind: str | None) -> None:
    """Keeps a node running until it is closed or the interpreter exits."""
    if bind and bind.endswith(":0"):
        bind = f"{bind[:-2]}:{(node.address() or '').partition('#')[0].rpartition(':')[2]}"
    _OPEN[node] = bind
    _stop_with_child(os.getpid())


def is_open(node: _native.Node) -> bool:
    """Whether the node belongs to this process, and has not been closed."""
    return node in _OPEN


def closed(node: _native.Node) -> None:
    """Forgets a node."""
    _OPEN.pop(node, None)
    DRAINING.discard(node)


def _stop_all() -> None:
    """Completes the drains in progress. The other nodes then send what is queued, and a goodbye."""
    for node in list(DRAINING):
        node.stopped().wait()
    for node in list(_OPEN):
        node.stop().wait()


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


def _abandon_all() -> None:
    """Leaves the nodes to the parent, and frees their ports for its successor."""
    _native.forked()
    bound = {
        (it.hostname, it.port) for it in map(urlsplit, filter(None, _OPEN.values())) if it.scheme == "tcp"
    }
    _OPEN.clear()
    DRAINING.clear()
    if bound:
        timeout = socket.getdefaulttimeout()
        socket.setdefaulttimeout(None)  # Otherwise, inspecting a socket would make it non-blocking.
        with contextlib.suppress(OSError):
            for descriptor in map(int, os.listdir("/dev/fd")):
                _close_if_bound(descriptor, bound)
        socket.setdefaulttimeout(timeout)


def _close_if_bound(descriptor: int, bound: set[tuple[str | None, int | None]]) -> None:
    try:
        found = socket.socket(fileno=descriptor)
    except OSError:
        return
    if found.family in (socket.AF_INET, socket.AF_INET6) and found.type == socket.SOCK_STREAM:
        host, port = found.getsockname()[:2]
        if any((name, port) in bound for name in (host, "*", "0.0.0.0", "::", "localhost")):
            found.close()
    found.detach()


atexit.register(_Exit())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_abandon_all)
