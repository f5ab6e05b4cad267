"""What happens to open nodes when the interpreter exits or the process forks."""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
from urllib.parse import urlsplit

from . import _native

_OPEN: dict[_native.Node, str | None] = {}
"""The open nodes, with the addresses on which they listen. A node runs even if nothing refers to it."""


def opened(node: _native.Node, bind: str | None) -> None:
    """Keeps a node running until it is closed or the interpreter exits."""
    if bind and bind.endswith(":0"):
        bind = f"{bind[:-2]}:{(node.address() or '').partition('#')[0].rpartition(':')[2]}"
    _OPEN[node] = bind


def is_open(node: _native.Node) -> bool:
    """Whether the node belongs to this process, and has not been closed."""
    return node in _OPEN


def closed(node: _native.Node) -> None:
    """Forgets a node."""
    _OPEN.pop(node, None)


class _Exit:
    """The exit handler. `atexit` releases it after all handlers, which may still use daemon threads."""

    has_run = False

    def __call__(self) -> None:
        """Sends what is queued, and a goodbye."""
        self.has_run = True
        for node in list(_OPEN):
            node.stop().wait()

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
