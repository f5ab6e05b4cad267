"""Signals that drain nodes."""

from __future__ import annotations

import inspect
import logging
import signal
import sys
from collections.abc import Iterable
from typing import Any, Callable

Drain = Callable[[], bool]
"""Starts to drain a node. Returns false if the node is closed, or belongs to the parent of a fork."""


class _Handler:
    """Drains nodes at the first signal, and leaves later signals to the handler that it replaced."""

    def __init__(self, replaced: Any) -> None:
        self.replaced = replaced
        self.drains: list[Drain] = []

    def __call__(self, number: int, frame: object) -> None:
        is_installed = signal.getsignal(number) is self  # Otherwise, a later handler passes the signal on.
        if is_installed:
            signal.signal(number, self.replaced)
        started = [drain() for drain in self.drains]
        if _is_of_program(self.replaced):
            self.replaced(number, frame)
        elif is_installed and not any(started):
            signal.raise_signal(number)


def _is_of_program(handler: Any) -> bool:
    """The defaults of Python and of `asyncio.run` would interrupt the work that the drain completes."""
    module = getattr(getattr(handler, "func", handler), "__module__", None)
    return callable(handler) and handler is not signal.default_int_handler and module != "asyncio.runners"


def drain_on(numbers: Iterable[int], drain: Drain) -> None:
    """Adds a node to those that the signals drain."""
    for number in numbers:
        installed = signal.getsignal(number)
        # Python can neither call nor restore a handler in C, and does not see those of uWSGI.
        if installed is None or "uwsgi" in sys.modules:
            message = "signal %d is left to the host program: call `drain` in its shutdown hook"
            logging.getLogger("zmesh").warning(message, number)
            continue
        handler = installed if isinstance(installed, _Handler) else _Handler(installed)
        handler.drains.append(drain)
        signal.signal(number, handler)


def is_in_handler() -> bool:
    """Whether a signal handler is running on this thread, on top of the code that it interrupted.

    Python has no flag for that, but it passes the interrupted frame to the handler, and makes it its caller.
    """
    frame = inspect.currentframe()
    while frame and frame.f_back:
        names, rest, _, values = inspect.getargvalues(frame)
        arguments = [values.get(name) for name in names]
        if rest and isinstance(values.get(rest), tuple):
            arguments += values[rest]
        frame = frame.f_back
        if any(argument is frame for argument in arguments):
            return True
    return False
