"""Sends messages through the default layer of channels_redis. With `work`, it receives them."""

import asyncio
import os
import sys
from typing import Any

from channels_redis.core import RedisChannelLayer
from ledger import AUTH, DATABASE, SENTINELS, URL, numbers, payload, perform

host: dict[str, Any] = {"address": URL}
if SENTINELS:
    host = {
        "sentinels": SENTINELS,
        "master_name": "mymaster",
        "sentinel_kwargs": AUTH,
        "db": DATABASE,
        **AUTH,
    }
# An idle receiver blocks for 5 s, which is also redis-py's default timeout.
layer = RedisChannelLayer([{**host, "socket_timeout": 10}], capacity=100_000, expiry=600)


async def submit() -> None:
    await layer.group_add("workers", "jobs")
    count = 0
    for number in numbers():
        message = {"type": "job", "number": number, "data": payload(number)}
        await (layer.send("jobs", message) if number % 2 else layer.group_send("workers", message))
        count += 1
    print(len([await layer.receive("results") for _ in range(count)]))


async def work() -> None:
    async def answer(message: dict[str, Any]) -> None:
        await asyncio.to_thread(perform, message["number"], message["data"], may_fail=False)
        await layer.send("results", message)

    while True:
        try:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    tasks.create_task(answer(await layer.receive("jobs")))
        except Exception:
            # The layer never retries, and redis-py's `retry` keeps the address of the old primary.
            # So a consumer ends, and an ASGI server starts another when its client reconnects.
            if "OUTAGE" not in os.environ:
                raise
            await asyncio.sleep(1)


asyncio.run(work() if sys.argv[1:] == ["work"] else submit())
