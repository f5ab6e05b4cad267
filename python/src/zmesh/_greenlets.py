"""Waits that let other greenlets run, in a program that gevent or eventlet has patched.

Such a program's threads are greenlets on one real thread, so a blocking wait would stop them all.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from importlib import import_module
from typing import Callable, TypeVar

from ._native import Operation, Wakeups

T = TypeVar("T")

_FORK_CHECK = 1.0
"""Seconds after which a greenlet that a fork has copied notices that its operation is the parent's."""


class _Idle(Exception):
    """The pipe has not become readable. The program's own timeouts raise other exceptions."""


def library() -> str | None:
    """Names what has patched this process. A server may do that after a node was opened."""
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_anything_patched():
        return "gevent"
    if (patcher := sys.modules.get("eventlet.patcher")) and patcher.already_patched:
        return "eventlet"
    return None


def reader() -> Callable[..., object] | None:
    """Returns the function with which this greenlet waits for a descriptor, or None if it must block."""
    name = library()
    if name is None:
        return None
    if name == "gevent":
        hub, wait_read = import_module("gevent").get_hub(), import_module("gevent.socket").wait_read
    else:
        hubs = import_module("eventlet.hubs")
        hub, wait_read = hubs.get_hub().greenlet, functools.partial(hubs.trampoline, read=True)
    # The hub, on which signal handlers may run, cannot switch to itself.
    return None if import_module("greenlet").getcurrent() is hub else wait_read


def wait(operation: Operation[T], wait_read: Callable[..., object]) -> T:
    """Polls an operation whenever it can make progress. Killing the greenlet drops the Rust future."""
    wakeups, process = Wakeups(), os.getpid()
    os.set_blocking(wakeups.fileno(), False)
    try:
        while isinstance(result := operation.poll(wakeups, 0), Wakeups):
            with contextlib.suppress(_Idle, BlockingIOError):
                wait_read(wakeups.fileno(), timeout=_FORK_CHECK, timeout_exc=_Idle())
                if os.getpid() == process:  # A child must not consume the wake-up of its parent.
                    wakeups.take()
    finally:
        operation.cancel()
    return result
