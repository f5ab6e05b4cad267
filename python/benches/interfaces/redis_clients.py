"""redis-py, as a client of the Redis port and of Valkey."""

from __future__ import annotations

from typing import Any

import redis

from .system import WAIT, Input, Operation, Servers, System, expect

PAGE = 1_000
"""The keys or records that one request asks for."""


class Valkey(System):
    """A topic is a stream."""

    name = "Valkey"

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.client: Any = servers.stack.enter_context(redis.Redis("127.0.0.1", self.port()))

    def port(self) -> int:
        return self.servers.valkey

    def fill_keys(self, given: Input) -> None:
        for batch in given.batches():
            self.client.mset(batch)

    def publish(self, given: Input) -> Operation:
        subscriber = self.servers.stack.enter_context(self.client.pubsub())
        subscriber.subscribe(given.name)
        subscriber.get_message(timeout=WAIT)

        def run() -> None:
            with self.client.pipeline(transaction=False) as pipeline:
                for value in given.values:
                    pipeline.publish(given.name, value)
                pipeline.execute()
            expect([subscriber.get_message(timeout=WAIT)["data"] for _ in given.values], given.values)

        return run

    def set(self, given: Input) -> Operation:
        return lambda: self.client.set(given.name, given.payload)

    def get(self, given: Input) -> Operation:
        self.client.set(given.name, given.payload)
        return lambda: expect(self.client.get(given.name), given.payload)

    def get_many(self, given: Input) -> Operation:
        self.fill_keys(given)
        keys = [*given.items]
        return lambda: expect(len(self.client.mget(keys)), given.size)

    def list(self, given: Input) -> Operation:
        self.fill_keys(given)

        def run() -> None:
            keys = [it.decode() for it in self.client.scan_iter(f"{given.prefix}*", count=PAGE)]
            expect(dict(zip(keys, self.client.mget(keys))), given.items)

        return run

    def transaction(self, given: Input) -> Operation:
        def run() -> None:
            with self.client.pipeline() as pipeline:
                pipeline.watch(given.name)
                pipeline.multi()
                for key, value in given.items.items():
                    pipeline.set(key, value)
                expect(len(pipeline.execute()), given.size)

        return run

    def lock(self, given: Input) -> Operation:
        def run() -> None:
            for number in range(given.size):
                with self.client.lock(f"{given.name}-{number}", timeout=WAIT):
                    pass

        return run

    def append(self, given: Input) -> Operation:
        def run() -> None:
            with self.client.pipeline(transaction=False) as pipeline:
                for value in given.values:
                    pipeline.xadd(given.name, {"v": value})
                pipeline.execute()

        return run

    def read(self, given: Input) -> Operation:
        self.append(given)()
        return lambda: expect([it[b"v"] for _, it in self.client.xrange(given.name)], given.values)

    def consume(self, given: Input) -> Operation:
        self.append(given)()

        def run() -> None:
            self.client.xgroup_create(given.name, group := given.fresh(), id=0)
            done = 0
            while done < given.size:
                [(_, records)] = self.client.xreadgroup(group, "one", {given.name: ">"}, count=PAGE)
                done += sum(self.client.xack(given.name, group, id) for id, _ in records)
            self.client.xgroup_destroy(given.name, group)

        return run


class RedisPy(Valkey):
    """What a Python program would use in place of the package."""

    name = "redis-py on Valkey"


class RedisPort(Valkey):
    """The same programs against zmesh."""

    name = "Redis port"

    def port(self) -> int:
        return self.servers.port("redis")
