"""Ends a handler that has exceeded its time limit, as far as Python can."""

from __future__ import annotations

import asyncio
import ctypes
import sys
import threading
import traceback
from typing import Any

from . import _greenlets


class TimeLimitExceeded(BaseException):
    """Raised in a handler at its time limit. Like a cancellation, it passes `except Exception`."""


class Interruptible:
    """A block of a task, greenlet or thread. A thread notices only when it next runs Python code."""

    def __init__(self, is_async: bool) -> None:
        self._is_async, self._lock = is_async, threading.Lock()
        self._runner: Any = None
        self.is_interrupted = False

    def __enter__(self) -> None:
        if self._is_async:
            self._runner = asyncio.current_task()
        else:
            greenlet = _greenlets.library() and sys.modules["greenlet"]
            self._runner = greenlet.getcurrent() if greenlet else threading.get_ident()

    def __exit__(self, *_: object) -> None:
        with self._lock:
            runner, self._runner = self._runner, None
            if self.is_interrupted and isinstance(runner, int):
                _raise_in(runner, None)  # It must not arrive after the block.

    def stack(self) -> traceback.StackSummary:
        """Where the block is, as far as that is known."""
        runner = self._runner
        if isinstance(runner, asyncio.Task):
            frames = []
            awaited: object = runner.get_coro()
            while frame := getattr(awaited, "cr_frame", None):
                frames.append((frame, frame.f_lineno))
                awaited = getattr(awaited, "cr_await", None)
            return traceback.StackSummary.extract(frames)
        frame = sys._current_frames().get(runner) or getattr(runner, "gr_frame", None)
        return traceback.extract_stack(frame) if frame else traceback.StackSummary()

    def interrupt(self) -> None:
        """Raises an exception in the block, if that is running."""
        with self._lock:
            self.is_interrupted = True
            if isinstance(self._runner, int):
                _raise_in(self._runner, ctypes.py_object(TimeLimitExceeded))
            elif isinstance(self._runner, asyncio.Task):
                self._runner.cancel()
            elif self._runner and "gevent" in sys.modules:
                sys.modules["gevent"].kill(self._runner, TimeLimitExceeded)


def _raise_in(thread: int, kind: object) -> None:
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), kind)
