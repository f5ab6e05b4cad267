"""The first process of `zmesh-worker`: starts the others, replaces them, and shuts them down.

It runs none of the application's code. Each other process leads a process group, so that it ends together
with the programs that its handlers have started. Its standard input carries the orders: a byte to drain, and
the end of the input to interrupt its jobs.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import signal
import subprocess
import tempfile
import time
from dataclasses import dataclass

from ._activity import Activity
from ._supervised import INVALID_STATUS
from ._worker import process_name

_LOG = logging.getLogger("zmesh")
_POLL_INTERVAL = 0.05
_STUCK_STATUS = 75
_RESTART_DELAY = 1.0
"""The least number of seconds between two starts, so that a process that cannot work does not spin."""
_ECHO_TIME = 0.5
"""Signals within so many seconds are one: a launcher such as `uv run` passes on the one that it also got."""
_INTERRUPT_TIMEOUT = 6.0
"""Seconds after which a process that was told to end is killed."""


@dataclass
class _Slot:
    """A place for one process. A successor has the same name, which frees the jobs of its predecessor."""

    name: str
    activity: Activity
    process: subprocess.Popen[bytes] | None = None
    started: float = -math.inf
    starts: int = 0
    crash: str = ""
    """How the last process that has joined has died, if it had jobs."""


class Supervisor:
    """Keeps a number of processes running. The last arguments of each are the fields of its `_Slot`."""

    def __init__(self, command: list[str], processes: int, concurrency: int, grace: float | None) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="zmesh-worker-")
        name = process_name()
        self._command, self._grace = command, math.inf if grace is None else grace
        self._slots = [
            _Slot(f"{name}.{number}", Activity(os.path.join(self._directory.name, str(number)), concurrency))
            for number in range(1, processes + 1)
        ]
        self._signals = 0
        self._status = 0

    def is_healthy(self) -> bool:
        """Whether a process has joined its queues, and none was told to end."""
        return not self._signals and any(slot.activity.is_ready for slot in self._slots)

    def run(self) -> int:
        """Returns the exit status, after a shutdown."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._count_signal)
        while not (self._signals or self._status):
            for slot in self._slots:
                self._keep(slot)
            self._reap_orphans()
            time.sleep(_POLL_INTERVAL)
        self._order(b"\n")
        echo_time = min(_ECHO_TIME, self._grace)
        self._wait(echo_time, signals_max=math.inf)
        signals = max(self._signals, 1)
        if not self._status:
            _LOG.info("finishing the running jobs; another signal interrupts them")
        if not self._wait(self._grace - echo_time, signals_max=signals):
            _LOG.warning("interrupting the running jobs, which other workers get immediately")
            self._order(None)
            self._wait(_INTERRUPT_TIMEOUT, signals_max=math.inf)
        for slot in self._slots:
            _end(slot)
        return self._status

    def _count_signal(self, *_: object) -> None:
        self._signals += 1

    def _keep(self, slot: _Slot) -> None:
        if slot.process and (status := slot.process.poll()) is not None:
            _end(slot)
            if status == INVALID_STATUS and slot.starts == 1:
                self._status = 2
                return
            was_ready, jobs = slot.activity.is_ready, slot.activity.reset()
            if was_ready:
                slot.crash = f"the process of its worker {_fate(status)}" if jobs else ""
            if status == 0 and not jobs:
                _LOG.info("%s has ended; replacing it", slot.name)
                slot.started -= _RESTART_DELAY if was_ready else 0
            else:
                during = f" while it ran {', '.join(jobs)}" if jobs else ""
                _LOG.warning("%s %s%s; replacing it", slot.name, _fate(status), during)
        if not slot.process and time.monotonic() >= slot.started + _RESTART_DELAY:
            slot.started, slot.starts = time.monotonic(), slot.starts + 1
            try:
                command = [*self._command, slot.name, slot.activity.path, slot.crash]
                slot.process = subprocess.Popen(command, 0, stdin=subprocess.PIPE, start_new_session=True)
            except OSError as error:
                _LOG.error("cannot start a process: %s", error)

    def _reap_orphans(self) -> None:
        """The first process of a container inherits the programs of killed handlers."""
        if os.getpid() != 1:
            return
        own = {slot.process.pid for slot in self._slots if slot.process}
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                if ended.si_pid in own:
                    return
                os.waitpid(ended.si_pid, 0)

    def _order(self, order: bytes | None) -> None:
        for pipe in [it.process.stdin for it in self._slots if it.process and it.process.stdin]:
            with contextlib.suppress(OSError):  # The process has ended.
                pipe.write(order) if order else pipe.close()

    def _wait(self, timeout: float, signals_max: float) -> bool:
        """Returns whether all processes have ended."""
        deadline = time.monotonic() + timeout
        while any(it.process and it.process.poll() is None for it in self._slots):
            if time.monotonic() >= deadline or self._signals > signals_max:
                return False
            time.sleep(_POLL_INTERVAL)
        return True


def _end(slot: _Slot) -> None:
    """Kills what is left of a process and of its children."""
    if process := slot.process:
        with contextlib.suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL) if hasattr(os, "killpg") else process.kill()
        with contextlib.suppress(OSError), process:
            slot.process = None


def _fate(status: int) -> str:
    if status == _STUCK_STATUS:
        return "had a handler that did not end at its time limit"
    if status >= 0:
        return f"has exited with status {status}"
    names = {it.value: it.name for it in signal.Signals}
    return f"was killed by {names.get(-status, f'signal {-status}')}"
