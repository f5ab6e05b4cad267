"""The other process of each system in `messaging.py`: `responders.py SYSTEM ADDRESS`.

It prints "ready", echoes each request, and prints a line after each `BATCH` publications.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import threading
from typing import Any

import grpc
import nats
import pyomq
import zenoh
import zmq

import zmesh
import zmesh.aio

BATCH = 10_000
_counter = itertools.count(1)


def count(_: object) -> None:
    """Counts a publication."""
    if next(_counter) % BATCH == 0:
        print("batch", flush=True)


async def count_async(message: object) -> None:
    """Like `count`, for nats-py."""
    count(message)


async def ready() -> None:
    """Runs until the process is killed."""
    print("ready", flush=True)
    await asyncio.Event().wait()


def zenoh_session(role: str, address: str) -> zenoh.Session:
    """Opens a session that knows only this address."""
    config = zenoh.Config()
    config.insert_json5("scouting/multicast/enabled", "false")
    config.insert_json5("listen/endpoints", "[]")
    config.insert_json5(f"{role}/endpoints", json.dumps([f"tcp/{address}"]))
    return zenoh.open(config)


async def zmesh_blocking(address: str) -> None:
    """Handlers on threads."""
    node = zmesh.Node("responder", bind=f"tcp://{address}")
    node.serve("echo")(lambda _, payload: payload)
    with node.subscribe("news", on_slow="block") as news:
        print("ready", flush=True)
        for message in news:
            count(message)


async def zmesh_asyncio(address: str, **links: Any) -> None:
    """Handlers on the event loop."""
    node = zmesh.aio.Node("responder", **(links or {"bind": f"tcp://{address}"}))

    @node.serve("echo")
    async def echo(_: zmesh.Peer, payload: bytes) -> bytes:
        return payload

    async with node.subscribe("news", on_slow="block") as news:
        print("ready", flush=True)
        async for message in news:
            count(message)


async def zmesh_relayed(address: str) -> None:
    """It only dials, so that its callers need a relay."""
    await zmesh_asyncio(address, connect=f"tcp://{address}")


async def nats_py(address: str) -> None:
    """Through the nats-server at this address."""

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    client = await nats.connect(f"nats://{address}")
    await client.subscribe("echo", cb=echo)
    await client.subscribe("news", cb=count_async)
    await client.flush()
    await ready()


async def grpc_asyncio(address: str) -> None:
    """With bytes in place of Protocol Buffers."""

    async def echo(payload: bytes, _: object) -> bytes:
        return payload

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("bench", methods)])
    server.add_insecure_port(address)
    await server.start()
    await ready()


async def zenoh_blocking(address: str) -> None:
    """Callbacks on zenoh's threads."""
    session = zenoh_session("listen", address)

    def echo(query: Any) -> None:
        with query:
            query.reply("echo", query.payload)

    session.declare_queryable("echo", echo)
    session.declare_subscriber("news", count)
    await ready()


async def pyzmq_sockets(address: str) -> None:
    """With libzmq."""
    sockets(zmq, address)


async def pyomq_sockets(address: str) -> None:
    """With omq.rs, which has the same API."""
    sockets(pyomq, address)


def sockets(library: Any, address: str) -> None:
    """REP at the first of two addresses, and PULL at the second."""
    context = library.Context.instance()
    replier, subscriber = context.socket(library.REP), context.socket(library.PULL)
    for bound, endpoint in zip((replier, subscriber), address.split(",")):
        bound.bind(f"tcp://{endpoint}")

    def echo() -> None:
        while True:
            replier.send(replier.recv())

    threading.Thread(target=echo, daemon=True).start()
    print("ready", flush=True)
    while True:
        count(subscriber.recv())


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](sys.argv[2]))
