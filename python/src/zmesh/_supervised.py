"""One process of `zmesh-worker`: imports the handlers, and runs them until it is told to end."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import faulthandler
import importlib
import inspect
import itertools
import logging
import os
import signal
import sys
from collections.abc import Iterator
from typing import Any

from . import _hooks, _native, _runtime, _sync, aio
from ._activity import Activity
from ._lanes import Lane, is_handler, lanes_of
from ._worker import Worker
from .errors import Error

LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(message)s"
INVALID_STATUS = 78
"""The exit status if starting again would fail again."""

_LOG = logging.getLogger("zmesh")


class _Invalid(Exception):
    """A mistake that needs no traceback."""


def run(arguments: argparse.Namespace) -> int:
    """Returns the exit status."""
    supervisor = _native.Supervisor()
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    faulthandler.enable()
    try:
        try:
            lanes = _lanes(arguments)
        finally:
            logging.basicConfig(level=arguments.log_level, format=LOG_FORMAT)  # Unless the application has.
    except Exception as error:
        _LOG.error("cannot start: %s", error, exc_info=not isinstance(error, _Invalid))
        return INVALID_STATUS
    _drain_on_signals(supervisor)
    try:
        if inspect.iscoroutinefunction(lanes[0].handler):
            asyncio.run(_work_async(lanes, arguments, supervisor))
        else:
            with _sync.Node(connect=arguments.connect or ()) as node:
                worker = _sync._blocking_worker(Worker(node._inner.log, lanes, arguments.concurrency))
                _runtime.run(_work(node, worker._inner, arguments, supervisor))
    except (Error, ValueError) as error:
        _LOG.error("%s", error)
        is_lasting = not isinstance(error, Error) or error.code.startswith(("INVALID", "REFUSED"))
        return INVALID_STATUS if is_lasting else 1
    finally:
        supervisor.end_if_orphaned()
    return 0


async def _work_async(
    lanes: list[Lane], arguments: argparse.Namespace, supervisor: _native.Supervisor
) -> None:
    async with aio.Node(connect=arguments.connect or ()) as node:
        await _work(node, Worker(node.log, lanes, arguments.concurrency), arguments, supervisor)


async def _work(
    node: object, worker: Worker, arguments: argparse.Namespace, supervisor: _native.Supervisor
) -> None:
    name, path, worker._crash = arguments.supervised
    activity, started = Activity(path, arguments.concurrency), itertools.count(1)

    @contextlib.contextmanager
    def observe(job: str) -> Iterator[None]:
        if next(started) == arguments.max_jobs:
            supervisor.drain()
            worker._started().drain().cancel()  # The order would take effect only after further jobs.
        with activity.running(job):
            yield

    worker._name, worker._supervisor, worker._observe = name, supervisor, observe
    # Only on the main thread can a handler set signals, or use what its module has opened.
    worker._own_servers -= 1
    await _hooks.call_all(_hooks.STARTING, node)
    async with worker:
        activity.set_ready()
        _LOG.info("%s serves %s", name, ", ".join(lane.topic for lane in worker._lanes))
        await worker._serve(worker._started())
        await worker.wait()
    await _hooks.call_all(reversed(_hooks.STOPPING), node)


def _drain_on_signals(supervisor: _native.Supervisor) -> None:
    """A service manager may signal all processes, and not only the supervisor."""

    own_process = os.getpid()

    def drain(number: int, _frame: object) -> None:
        if os.getpid() == own_process:
            supervisor.drain()
        else:  # The signal has reached a child before its hook has run.
            restore()
            signal.raise_signal(number)

    former = {number: signal.signal(number, drain) for number in (signal.SIGTERM, signal.SIGINT)}

    def restore() -> None:
        """A child that ignored SIGTERM would hang its parent, as in `multiprocessing.Pool`."""
        for number, handler in former.items():
            if signal.getsignal(number) is drain:
                signal.signal(number, handler)

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=restore)


def _lanes(arguments: argparse.Namespace) -> list[Lane]:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    found = {id(it): it for name in arguments.modules for it in _globals(name) if is_handler(it)}
    lanes = [lane for function in found.values() for lane in lanes_of(function)]
    if not lanes:
        raise _Invalid(f'{", ".join(arguments.modules)} has no function with @zmesh.handler("QUEUE")')
    known = [lane.topic for lane in lanes]
    if unknown := [it for it in (*arguments.queues, *arguments.priority) if it not in known]:
        raise _Invalid(f"there is no handler for {unknown[0]}, only for {', '.join(known)}")
    if arguments.queues:
        lanes = [lane for name in arguments.queues for lane in lanes if lane.topic == name]
    blocking = [lane.topic for lane in lanes if not inspect.iscoroutinefunction(lane.handler)]
    if 0 < len(blocking) < len(lanes):
        raise _Invalid(f"only some handlers are `async`: run --queues {','.join(blocking)} separately")
    highest = max(lane.priority for lane in lanes)
    ranks = {name: rank for rank, name in enumerate(reversed(arguments.priority), highest + 1)}
    return [
        dataclasses.replace(
            lane,
            time_limit=lane.time_limit or arguments.time_limit or None,
            priority=ranks.get(lane.topic, lane.priority),
        )
        for lane in lanes
    ]


def _globals(name: str) -> list[Any]:
    """Also takes the path of a module."""
    if name.endswith(".py") and os.path.isabs(name):
        sys.path.insert(0, os.path.dirname(name))
        name = os.path.basename(name)
    module = os.path.normpath(name.removesuffix(".py")).replace(os.sep, ".")
    try:
        return [*vars(importlib.import_module(module)).values()]
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        raise _Invalid(f"there is no module {module} in {os.getcwd()} or among the packages") from None
