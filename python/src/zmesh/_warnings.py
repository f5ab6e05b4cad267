"""Passes the warnings that the extension module has queued to `logging`."""

from __future__ import annotations

import _thread
import contextlib
import logging
import sys
from typing import TypeVar

from . import _greenlets, _native
from ._runtime import Threads, start_thread, wait

T = TypeVar("T")

_LOG = logging.getLogger("zmesh.core")


def flush() -> None:
    """Logs the queued warnings of this process."""
    lines, dropped = _native.take_warnings()
    for is_error, text in lines:
        _LOG.log(logging.ERROR if is_error else logging.WARNING, text)
    if dropped:
        _LOG.warning("%d warnings were dropped, because logging did not keep up", dropped)


def follow(node: _native.Node) -> _thread.LockType | None:
    """Logs warnings as they occur, until the node stops. Returns a lock that its thread holds until then."""

    def forward() -> None:
        while wait(node.warned()):
            flush()

    def forward_blocking() -> None:
        with running:
            started.release()
            while node.warned().wait(False):
                flush()

    if not may_use_thread():
        return None
    if _greenlets.library():
        start_thread("warnings", forward)
        return None
    # A `Thread` would fail at its end if gevent patched the process in the meantime.
    started, running = _thread.allocate_lock(), _thread.allocate_lock()
    started.acquire()
    with contextlib.suppress(RuntimeError):  # No thread starts during the exit, which flushes.
        _thread.start_new_thread(forward_blocking, ())
        started.acquire()  # Until then it asks for the GIL, which is unsafe during a fork in C.
    return running


def may_use_thread() -> bool:
    """A uWSGI master forks in C. If a thread were asking for the GIL then, the worker would hang."""
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi is None or bool(getattr(uwsgi, "has_threads", False) and uwsgi.worker_id())


class FlushingThreads(Threads):
    """The runtime of the blocking API in a process that has no thread for warnings."""

    async def wait(self, operation: _native.Operation[T]) -> T:
        """Blocks this thread, and then logs."""
        try:
            return wait(operation)
        finally:
            flush()
