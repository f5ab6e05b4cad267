"""Functions that `zmesh-worker` calls when one of its processes starts or stops."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any, Callable, TypeVar

H = TypeVar("H", bound=Callable[[Any], object])

STARTING: list[Callable[[Any], object]] = []
STOPPING: list[Callable[[Any], object]] = []


def on_worker_start(hook: H) -> H:
    """Has each process of `zmesh-worker` call a function with its :class:`Node`, before its first job.

    If the function raises, the process ends and is replaced. It may be `async` if the handlers are.

    >>> @zmesh.on_worker_start
    ... def prepare(node: zmesh.Node) -> None:
    ...     print("starting as", node.id)
    """
    STARTING.append(_checked(hook))
    return hook


def on_worker_stop(hook: H) -> H:
    """Like :func:`on_worker_start`, after the last job. A process that is killed or interrupted skips it.

    >>> @zmesh.on_worker_stop
    ... def clean_up(node: zmesh.Node) -> None:
    ...     print("stopping as", node.id)
    """
    STOPPING.append(_checked(hook))
    return hook


def _checked(hook: H) -> H:
    """A hook that cannot be called would have its process replaced for ever."""
    try:
        inspect.signature(hook).bind(None)
    except TypeError:
        raise TypeError(f"{hook!r} must take the node as its only argument") from None
    return hook


async def call_all(hooks: Iterable[Callable[[Any], object]], node: object) -> None:
    """Calls hooks in order."""
    for hook in hooks:
        result = hook(node)
        if inspect.isawaitable(result):
            await result
