"""What a process of `zmesh-worker` is doing, in memory that it shares with its supervisor.

A process that crashes can report nothing, so the supervisor reads here which jobs it had.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Iterator

_ENTRY_BYTES = 512
"""The first entry says whether the process takes jobs. Each other one may describe a running job."""


class Activity:
    """The shared memory, which is backed by a file."""

    def __init__(self, path: str, concurrency: int) -> None:
        size = (1 + concurrency) * _ENTRY_BYTES
        with open(path, "a+b") as file:
            file.truncate(size)
            self._memory = mmap.mmap(file.fileno(), size)
        self.path = path
        self._free = list(range(_ENTRY_BYTES, size, _ENTRY_BYTES))

    @property
    def is_ready(self) -> bool:
        """Whether the process has joined its queues."""
        return self._memory[0] == 1

    def set_ready(self) -> None:
        """Records that the process has joined its queues."""
        self._memory[0] = 1

    @contextlib.contextmanager
    def running(self, job: str) -> Iterator[None]:
        """Lists a job while the block runs."""
        start, text = self._free.pop(), job.encode()[: _ENTRY_BYTES - 1] + b"\0"
        self._memory[start : start + len(text)] = text
        try:
            yield
        finally:
            self._memory[start] = 0
            self._free.append(start)

    def reset(self) -> list[str]:
        """Prepares for the next process, and returns the jobs that the last one was running."""
        starts = range(_ENTRY_BYTES, len(self._memory), _ENTRY_BYTES)
        jobs = [self._memory[start : start + _ENTRY_BYTES].partition(b"\0")[0] for start in starts]
        self._memory[:] = bytes(len(self._memory))
        return [job.decode(errors="replace") for job in jobs if job]
