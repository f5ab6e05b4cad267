"""Sends messages through the default layer of channels_redis. With `work`, it receives them."""

import asyncio
import os
import sys
from typing import Any

from channels_redis.core import RedisChannelLayer
from ledger import AUTH, DATABASE, SENTINELS, URL, numbers, payload, perform
from redis.asyncio.retry import Retry
from redis.backoff import ConstantBackoff

host: dict[str, Any] = {"address": URL}
if SENTINELS:
    host = {"sentinels": SENTINELS, "master_name": "mymaster", "sentinel_kwargs": AUTH, "db": DATABASE, **AUTH}
if "OUTAGE" in os.environ:
    # An idle receiver blocks for as long as redis-py's default timeout, and the layer never retries.
    host |= {"socket_timeout": 10, "retry": Retry(ConstantBackoff(1), 60)}
layer = RedisChannelLayer([host], capacity=100_000, expiry=600)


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
