"""Compares calls and publications between two Python processes with nats-py, gRPC, zenoh, pyzmq and pyomq.

    pip install './python[bench]'
    ZMESH=target/release/zmesh python python/benches/messaging.py

Payloads have 128 bytes. nats-py goes through nats-server, which must be on the PATH or in NATS_SERVER; the
others are direct. A round of publications ends when the subscriber has counted all, and none may be dropped.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Callable

import grpc
import nats
import pyomq
import responders
import zenoh
import zmq
from rounds import Round, Sample, blocking, compare, concurrent, free_port, parse_options, process, started

import zmesh
import zmesh.aio

PAYLOAD = b"x" * 128
BATCH = range(responders.BATCH)


def publishing(publish_batch: Callable[[], Awaitable[object]], counted: Iterator[str]) -> Round:
    """Publishes whole batches, without a wait between them."""

    async def run(seconds: float) -> Sample:
        batches, began = 0, time.perf_counter()
        while time.perf_counter() - began < seconds / 2:
            await publish_batch()
            batches += 1
        await asyncio.to_thread(lambda: [next(counted) for _ in range(batches)])
        return Sample(batches * len(BATCH) / (time.perf_counter() - began))

    return run


def each(publish: Callable[[], object]) -> Callable[[], Awaitable[None]]:
    """A batch of blocking publications."""

    async def publish_batch() -> None:
        for _ in BATCH:
            publish()

    return publish_batch


def each_awaited(publish: Callable[[], Awaitable[object]]) -> Callable[[], Awaitable[None]]:
    """A batch of publications with asyncio."""

    async def publish_batch() -> None:
        for _ in BATCH:
            await publish()

    return publish_batch


class Systems:
    """The rounds of each case, by system."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.stack = stack
        self.calls: dict[str, Callable[[], object]] = {}
        self.awaited_calls: dict[str, Callable[[], Awaitable[object]]] = {}
        self.publications: dict[str, Round] = {}

    def respond(self, responder: str, address: str) -> Iterator[str]:
        """Starts a responder, and returns its further lines."""
        lines = self.stack.enter_context(started(sys.executable, responders.__file__, responder, address))
        assert (line := next(lines)) == "ready\n", line
        return lines

    async def add_zmesh(self) -> None:
        """Blocking, with asyncio, and through a relay."""
        counted = self.respond("zmesh_blocking", address := free_address())
        node = self.stack.enter_context(zmesh.Node(connect=f"tcp://{address}", timeout=30))
        self.calls["zmesh"] = partial(node.call, "echo", PAYLOAD)
        self.publications["zmesh"] = publishing(each(partial(node.publish, "news", PAYLOAD)), counted)
        relay = free_address()
        serve = os.environ.get("ZMESH", "zmesh"), "serve", f"--bind=tcp://{relay}", "--busy-poll=0s"
        self.stack.enter_context(process(*serve, ready="ready "))
        for kind, address in (("asyncio", free_address()), ("relayed", relay)):
            counted = self.respond(f"zmesh_{kind}", address)
            other = zmesh.aio.Node(connect=f"tcp://{address}", timeout=30)
            await (await self.stack.enter_async_context(other)).wait_for("responder")
            self.awaited_calls[f"zmesh, {kind}"] = partial(other.call, "echo", PAYLOAD)
            publish = partial(other.publish, "news", PAYLOAD)
            self.publications[f"zmesh, {kind}"] = publishing(each_awaited(publish), counted)

    async def add_nats(self) -> None:
        """nats-py, with a nats-server of its own."""
        port = free_port()
        server = os.environ.get("NATS_SERVER", "nats-server"), "-a", "127.0.0.1", "-p", str(port)
        self.stack.enter_context(process(*server, ready="Server is ready"))
        counted = self.respond("nats_py", f"127.0.0.1:{port}")
        client = await self.stack.enter_async_context(await nats.connect(f"nats://127.0.0.1:{port}"))
        self.awaited_calls["nats-py"] = partial(client.request, "echo", PAYLOAD, 30)
        publish = partial(client.publish, "news", PAYLOAD)
        self.publications["nats-py"] = publishing(each_awaited(publish), counted)

    async def add_grpc(self) -> None:
        """gRPC has no publications."""
        self.respond("grpc_asyncio", address := free_address())
        channel = await self.stack.enter_async_context(grpc.aio.insecure_channel(address))
        self.awaited_calls["gRPC"] = partial(channel.unary_unary("/bench/Echo"), PAYLOAD)

    def add_zenoh(self) -> None:
        """It has no API for asyncio."""
        counted = self.respond("zenoh_blocking", address := free_address())
        session = self.stack.enter_context(responders.zenoh_session("connect", address))
        querier = session.declare_querier("echo", consolidation=zenoh.ConsolidationMode.NONE)
        self.calls["zenoh"] = lambda: querier.get(payload=PAYLOAD).recv()
        publisher = session.declare_publisher("news", congestion_control=zenoh.CongestionControl.BLOCK)
        self.publications["zenoh"] = publishing(each(partial(publisher.put, PAYLOAD)), counted)

    def add_sockets(self, name: str, library: Any) -> None:
        """Plain sockets: REQ, and PUSH, which waits instead of dropping."""
        replier, subscriber = free_address(), free_address()
        counted = self.respond(f"{name}_sockets", f"{replier},{subscriber}")
        context = library.Context.instance()
        requester, publisher = context.socket(library.REQ), context.socket(library.PUSH)
        requester.connect(f"tcp://{replier}")
        publisher.connect(f"tcp://{subscriber}")

        def call() -> bytes:
            requester.send(PAYLOAD)
            return bytes(requester.recv())

        self.calls[name] = call
        self.publications[name] = publishing(each(partial(publisher.send, PAYLOAD)), counted)


def free_address() -> str:
    """Returns a host and a port on loopback."""
    return f"127.0.0.1:{free_port()}"


async def main() -> None:
    """Runs the comparisons."""
    options = parse_options(__doc__)
    async with AsyncExitStack() as stack:
        systems = Systems(stack)
        await systems.add_zmesh()
        await systems.add_nats()
        await systems.add_grpc()
        systems.add_zenoh()
        systems.add_sockets("pyzmq", zmq)
        systems.add_sockets("pyomq", pyomq)
        one, many = ({name: concurrent(it, n) for name, it in systems.awaited_calls.items()} for n in (1, 64))
        one |= {name: blocking(call) for name, call in systems.calls.items()}
        await compare("call", one, options)
        await compare("call, 64 in flight", many, options)
        await compare("publication", systems.publications, options)


if __name__ == "__main__":
    asyncio.run(main())
