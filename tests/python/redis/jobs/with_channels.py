"""Sends messages through the default layer of channels_redis. With `work`, it receives them."""

import asyncio
import sys
from typing import Any

from channels_redis.core import RedisChannelLayer
from ledger import URL, numbers, payload, perform

layer = RedisChannelLayer([URL], capacity=100_000, expiry=600)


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

    async with asyncio.TaskGroup() as tasks:
        while True:
            tasks.create_task(answer(await layer.receive("jobs")))


asyncio.run(work() if sys.argv[1:] == ["work"] else submit())
