"""nats-py, as a client of the NATS port and of nats-server."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from typing import Any, Callable

import nats

from .system import WAIT, Input, Servers, System, Timer, chunks, expect

Operation = Callable[[], Awaitable[object]]
IN_FLIGHT = 250


class NatsPy(System):
    """What a Python program would use for messages. The other end is a second client of the same process."""

    name = "nats-py on nats-server"

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.runner = servers.stack.enter_context(asyncio.Runner())
        self.client, self.other = self.connect(), self.connect()

    def port(self) -> int:
        return self.servers.nats

    def connect(self) -> Any:
        client = self.runner.run(nats.connect(f"nats://127.0.0.1:{self.port()}"))
        self.servers.stack.callback(lambda: self.runner.run(client.close()))
        return client

    def timer(self, feature: str, given: Input) -> Timer:
        """Prepares the operation of a feature, which runs on the event loop."""
        operation: Operation = self.runner.run(getattr(self, feature)(given))

        async def run(repeats: int) -> float:
            began = time.perf_counter()
            for _ in range(repeats):
                await operation()
            return time.perf_counter() - began

        return lambda repeats: self.runner.run(run(repeats))

    async def call(self, given: Input) -> Operation:
        async def echo(message: Any) -> None:
            await message.respond(message.data)

        async def run() -> None:
            expect((await self.client.request(given.name, given.payload, WAIT)).data, given.payload)

        await self.other.subscribe(given.name, cb=echo)
        await self.other.flush()
        return run

    async def publish(self, given: Input) -> Operation:
        messages = (await self.other.subscribe(given.name)).messages
        await self.other.flush()

        async def run() -> None:
            for value in given.values:
                await self.client.publish(given.name, value)
            expect([(await messages.__anext__()).data for _ in given.values], given.values)

        return run


class NatsServer(NatsPy):
    """With JetStream: keys are in a bucket, and a topic is a stream."""

    name = "nats-server"

    async def bucket(self, given: Input) -> Any:
        return await self.client.jetstream(timeout=WAIT).create_key_value(bucket=given.name)

    async def filled_bucket(self, given: Input) -> Any:
        bucket = await self.bucket(given)
        for batch in given.batches():
            await asyncio.gather(*(bucket.put(key, value) for key, value in batch.items()))
        return bucket

    async def set(self, given: Input) -> Operation:
        bucket = await self.bucket(given)
        return lambda: bucket.put("key", given.payload)

    async def get(self, given: Input) -> Operation:
        bucket = await self.bucket(given)
        await bucket.put("key", given.payload)

        async def run() -> None:
            expect((await bucket.get("key")).value, given.payload)

        return run

    async def watch(self, given: Input) -> Operation:
        bucket = await self.filled_bucket(given)

        async def run() -> None:
            watcher, found = await bucket.watchall(), {}
            async for entry in watcher:
                if entry is None:
                    break
                found[entry.key] = entry.value
            await watcher.stop()
            expect(found, given.items)

        return run

    async def append(self, given: Input) -> Operation:
        jetstream = self.client.jetstream(timeout=WAIT)
        await jetstream.add_stream(name=given.name, subjects=[given.name])

        async def run() -> None:
            for values in chunks(given.values, IN_FLIGHT):
                await asyncio.gather(*(jetstream.publish(given.name, it) for it in values))

        return run

    async def read(self, given: Input) -> Operation:
        await (await self.append(given))()
        jetstream = self.client.jetstream(timeout=WAIT)

        async def run() -> None:
            reader = await jetstream.subscribe(given.name, stream=given.name, ordered_consumer=True)
            messages = reader.messages
            expect([(await messages.__anext__()).data for _ in given.values], given.values)
            await reader.unsubscribe()

        return run

    async def consume(self, given: Input) -> Operation:
        await (await self.append(given))()
        jetstream = self.client.jetstream(timeout=WAIT)

        async def run() -> None:
            consumer = await jetstream.pull_subscribe(given.name, group := given.fresh(), stream=given.name)
            done = 0
            while done < given.size:
                for message in await consumer.fetch(min(IN_FLIGHT, given.size - done), WAIT):
                    await message.ack_sync(WAIT)
                    done += 1
            await consumer.unsubscribe()
            await jetstream.delete_consumer(given.name, group)

        return run


class NatsPort(NatsServer):
    """The same programs against zmesh."""

    name = "NATS port"

    def port(self) -> int:
        return self.servers.port("nats")
