"""The workers of Python's jobs, and Celery. `python -m interfaces.workers SYSTEM ADDRESS` runs one.

Celery has its default pool, with a process for each core. zmesh has one process with eight threads.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Callable

import celery
from rounds import process

import zmesh

from .system import WAIT, Input, Operation, Servers, System, expect


def twice(number: int) -> int:
    """The job."""
    return 2 * number


def total(results: list[int]) -> int:
    """The job that follows a batch."""
    return sum(results)


def check(results: Sequence[Callable[[], object]]) -> None:
    """Waits for the results of the jobs for 0, 1, 2 and so on."""
    expect([result() for result in results], [twice(it) for it in range(len(results))])


def start(servers: Servers, system: str, address: str, *, ready: str) -> None:
    """Starts a worker."""
    command = sys.executable, "-u", "-m", __name__, system, address
    servers.stack.enter_context(process(*command, ready=ready, cwd=Path(__file__).parents[1]))


def celery_app(url: str) -> Any:
    """An application whose broker and backend are at this URL."""
    app = celery.Celery(broker=url, backend=url)
    app.task(name="twice")(twice)
    app.task(name="total")(total)
    return app


class Celery(System):
    """On Valkey."""

    name = "Celery"

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        url = f"redis://127.0.0.1:{servers.valkey}"
        start(servers, "celery", url, ready="[queues]")
        self.tasks = servers.stack.enter_context(celery_app(url)).tasks

    def enqueue(self, given: Input) -> Operation:
        return lambda: check([self.tasks["twice"].delay(it).get for it in range(given.size)])

    # It sends the tasks of a group one by one.
    enqueue_many = enqueue

    def fan_out(self, given: Input) -> Operation:
        numbers, (each, join) = range(given.size), (self.tasks[it] for it in ("twice", "total"))
        return lambda: expect(celery.chord(map(each.s, numbers))(join.s()).get(), 2 * sum(numbers))


def work(address: str) -> None:
    """Runs a worker of zmesh."""
    each = zmesh.handler("python")(lambda job, number: twice(number))
    join = zmesh.handler("sums")(lambda job: total([it.result for it in job.batch()]))
    with zmesh.Node(connect=address, timeout=WAIT) as node, node.worker(each, join, concurrency=8) as worker:
        print("ready")
        worker.wait()


if __name__ == "__main__":
    if sys.argv[1] == "celery":
        celery_app(sys.argv[2]).worker_main(["worker"])
    else:
        work(sys.argv[2])
