"""A service that works until the file `stop` exists: jobs with results, calls and publications.

Each must take effect once, and in order. It counts its jobs in the key `load/NAME`, and uses only
what the latest release's package has. Usage: load.py NAME
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import zmesh
import zmesh.aio
from zmesh import txn

T = TypeVar("T")

NAME = sys.argv[1]
COUNTER = f"load/{NAME}"
PREFIX = f"load.{NAME}"
ATTEMPTS = 100


async def repeated(call: Callable[[], Awaitable[T]]) -> T:
    """Repeats an idempotent call while a member restarts."""
    for _ in range(ATTEMPTS):
        try:
            return await call()
        except zmesh.Error as error:
            if not error.retry and error.effect != "unknown":
                raise
        await asyncio.sleep(0.2)
    return await call()


@zmesh.handler(f"{PREFIX}.jobs", time_limit=60)
async def book(job: Any, number: int) -> None:
    if number % 10 == 5 and job.tries == 1:
        raise ValueError("the first attempt fails")
    await repeated(partial(job.node.kv.transact, [txn.add(COUNTER), txn.ack(job, result=-number)]))


async def negate(sender: zmesh.Peer, number: int) -> int:
    return -number


def node(listen: bool) -> zmesh.aio.Node:
    return zmesh.aio.Node(join_token_file="orders.token", listen=listen, timeout=20)


async def main() -> None:
    # The server listens, so it is reached directly. The members relay between the other two.
    async with (
        node(listen=True) as server,
        node(listen=False) as till,
        node(listen=False) as web,
        server.worker(book, concurrency=4),
        web.subscribe(f"{PREFIX}.news", timeout=60) as news,
    ):
        server.serve(f"{PREFIX}.direct")(negate)
        web.serve(f"{PREFIX}.relayed")(negate)
        await server.announced()
        await web.announced()
        queue = till.queue(f"{PREFIX}.jobs")
        jobs: list[Any] = []
        while not Path("stop").exists():
            number = len(jobs)
            delay = 0.2 if number % 10 == 3 else None
            jobs.append(await repeated(partial(queue.enqueue, number, after=delay, idempotency_key=number)))

            assert await till.call(f"{PREFIX}.direct", number, timeout=60) == -number
            assert await repeated(partial(till.call, f"{PREFIX}.relayed", number, idempotent=True)) == -number

            for publisher in server, till:
                await publisher.publish(f"{PREFIX}.news", number)
                message = await anext(news)
                assert message.payload == number and not message.missed, f"{message} instead of {number}"
            await asyncio.sleep(0.05)

        for number, job in enumerate(jobs):
            assert await job.result(60) == -number
        assert await till.kv.get(COUNTER) == str(len(jobs)).encode(), "each job is booked once"


asyncio.run(main())
