"""The Python package, with its blocking API."""

from __future__ import annotations

from itertools import count, islice

import zmesh
from zmesh import txn

from . import workers
from .system import WAIT, Input, Native, Operation, Servers, expect


class Python(Native):
    """Handlers and subscribers are on a second node of the same process."""

    name = "Python"

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.node, self.kv, self.log = servers.node, servers.node.kv, servers.node.log

    def other(self) -> zmesh.Node:
        other = zmesh.Node(connect=self.servers.address, listen=True, timeout=WAIT)
        self.servers.stack.enter_context(other)
        self.node.wait_for(other.id)
        return other

    def call(self, given: Input) -> Operation:
        other = self.other()
        other.serve(given.name)(lambda _, payload: payload)
        other.announced()
        return lambda: expect(self.node.call(given.name, given.payload), given.payload)

    def stream(self, given: Input) -> Operation:
        assert self.servers.rust

        def run() -> None:
            with self.node.stream("count", given.size) as replies:
                expect(len(list(replies)), given.size)

        return run

    def publish(self, given: Input) -> Operation:
        subscription = self.other().subscribe(given.name, limit=given.size, timeout=WAIT)
        messages = self.servers.stack.enter_context(subscription)

        def run() -> None:
            for value in given.values:
                self.node.publish(given.name, value)
            expect([it.payload for it in islice(messages, given.size)], given.values)

        return run

    def set(self, given: Input) -> Operation:
        return lambda: self.kv.set(given.name, given.payload)

    def get(self, given: Input) -> Operation:
        self.kv.set(given.name, given.payload)
        return lambda: expect(self.kv.get(given.name), given.payload)

    def get_many(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        keys = [*given.items]
        return lambda: expect(len(self.kv.get_many(keys)), given.size)

    def list(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        return lambda: expect({it.key: it.value for it in self.kv.list(given.prefix)}, given.items)

    def transaction(self, given: Input) -> Operation:
        def run() -> None:
            steps = [txn.set(key, value) for key, value in given.items.items()]
            expect(self.kv.transact(steps, when=[txn.absent(given.name)]).ok, True)

        return run

    def watch(self, given: Input) -> Operation:
        before = self.servers.fill_keys(given)

        def run() -> None:
            with self.kv.watch(given.prefix, after=before) as changes:
                expect({it.key: it.value for it in islice(changes, given.size)}, given.items)

        return run

    def lock(self, given: Input) -> Operation:
        def run() -> None:
            for number in range(given.size):
                with self.kv.lock(f"{given.name}-{number}", ttl=WAIT):
                    pass

        return run

    def document(self, given: Input) -> Operation:
        self.servers.fill_document(given)
        document, numbers = self.node.documents.open(given.name), count(1)
        return lambda: document.patch([{"op": "replace", "path": "/n", "value": next(numbers)}])

    def append(self, given: Input) -> Operation:
        return lambda: self.log.append_batch(given.name, given.values)

    def read(self, given: Input) -> Operation:
        self.servers.fill_topic(given)
        return lambda: expect([it.value for it in self.log.read(given.name, 0)], given.values)

    def consume(self, given: Input) -> Operation:
        self.servers.fill_topic(given)

        def run() -> None:
            self.log.create_group(given.name, group := given.fresh(), start=0)
            with self.log.join(given.name, group) as consumer:
                for delivery in islice(consumer, given.size):
                    delivery.ack()
            self.log.delete_group(given.name, group)

        return run

    def queue(self) -> zmesh.Queue:
        workers.start(self.servers, "zmesh", self.servers.address, ready="ready")
        return self.node.queue("python")

    def enqueue(self, given: Input) -> Operation:
        queue = self.queue()
        return lambda: workers.check([queue.enqueue(it).result for it in range(given.size)])

    def enqueue_many(self, given: Input) -> Operation:
        queue = self.queue()
        return lambda: workers.check([it.result for it in queue.enqueue_many(range(given.size))])

    def fan_out(self, given: Input) -> Operation:
        queue, numbers = self.queue(), range(given.size)
        return lambda: expect(queue.fan_out(numbers, then=("sums", None)).result(), 2 * sum(numbers))
