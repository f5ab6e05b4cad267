"""Measures in short rounds, in which the systems take turns, and starts their processes."""

from __future__ import annotations

import argparse
import asyncio
import socket
import statistics
import subprocess
import threading
import time
from collections import deque
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Callable


@dataclass
class Sample:
    """The result of one round."""

    rate: float
    latencies: list[float] = field(default_factory=list)
    """In seconds."""


Round = Callable[[float], Awaitable[Sample]]
"""Runs for about this many seconds."""


@contextmanager
def started(*command: str, cwd: Path | None = None) -> Iterator[Iterator[str]]:
    """Runs a command, and yields the lines of its output."""
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, text=True, cwd=cwd, **pipes) as child:
        try:
            yield iter(child.stdout or ())
        finally:
            child.terminate()


@contextmanager
def process(*command: str, ready: str, cwd: Path | None = None) -> Iterator[str]:
    """Runs a command, and yields its first line of output that contains ``ready``."""
    with started(*command, cwd=cwd) as lines:
        first = next(line for line in lines if ready in line).strip()
        # A server would block once the pipe is full of its log.
        threading.Thread(target=discard, args=[lines], daemon=True).start()
        yield first


def discard(lines: Iterator[str]) -> None:
    """Reads lines until their pipe ends or is closed."""
    with suppress(ValueError):
        deque(lines, maxlen=0)


def free_port() -> int:
    """Returns a port that nothing listens on."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def blocking(operation: Callable[[], object]) -> Round:
    """One operation at a time, without the event loop."""

    async def run(seconds: float) -> Sample:
        latencies = []
        began = last = time.perf_counter()
        while last - began < seconds:
            operation()
            now = time.perf_counter()
            latencies.append(now - last)
            last = now
        return Sample(len(latencies) / (last - began), latencies)

    return run


def concurrent(operation: Callable[[], Awaitable[object]], tasks: int) -> Round:
    """This many operations in flight."""

    async def repeat(until: float, latencies: list[float]) -> None:
        last = time.perf_counter()
        while last < until:
            await operation()
            now = time.perf_counter()
            latencies.append(now - last)
            last = now

    async def run(seconds: float) -> Sample:
        latencies: list[float] = []
        began = time.perf_counter()
        await asyncio.gather(*(repeat(began + seconds, latencies) for _ in range(tasks)))
        return Sample(len(latencies) / (time.perf_counter() - began), latencies)

    return run


def parse_options(description: str | None) -> argparse.Namespace:
    """Parses the command line, and prints the head of the table."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("only", nargs="*", help="run only the cases whose name contains one of these")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.5, help="the length of one round")
    parser.add_argument("--test", action="store_true", help="only check that it runs")
    options = parser.parse_args()
    if options.test:
        options.rounds, options.seconds = 1, 0.05
    print("| case | system | a second | median, µs | 99 %, µs | zmesh's rate to it |")
    print("|---|---|--:|--:|--:|--:|")
    return options


async def compare(case: str, systems: Mapping[str, Round], options: argparse.Namespace) -> None:
    """Prints a row for each system. The first is the reference, and the first round is a warm-up."""
    if options.only and not any(part in case for part in options.only):
        return
    rounds = [[await run(options.seconds) for run in systems.values()] for _ in range(options.rounds + 1)][1:]
    for at, name in enumerate(systems):
        rate = statistics.median(samples[at].rate for samples in rounds)
        times = sorted(1e6 * latency for samples in rounds for latency in samples[at].latencies)
        median, tail = (f"{times[len(times) * it // 100]:,.0f}" if times else "" for it in (50, 99))
        ratios = sorted(samples[0].rate / samples[at].rate for samples in rounds)
        ratio = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})" if at else ""
        print(f"| {'' if at else case} | {name} | {rate:,.0f} | {median} | {tail} | {ratio} |", flush=True)
