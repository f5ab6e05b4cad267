"""Runs the same seeded scenarios against three nodes and against three nats-servers.

A message is owed to every subscriber whose subscription was confirmed before it was published, unless
that subscriber's connection ends first. A request is owed an answer. zmesh must miss no more of either.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

import nats
import nats.errors
import pytest
from conftest import DEADLINE, ZMESH
from nats.aio.client import Client
from nats.aio.msg import Msg

NODES = range(3)
# How long a message or an answer may take before it counts as missing.
TIMEOUT = 10


class Missed(NamedTuple):
    messages: int
    requests: int


def free_ports(rng: random.Random) -> list[int]:
    """Returns a port for each node, below the range from which connections take theirs."""
    ports: list[int] = []
    while len(ports) < len(NODES):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", rng.randrange(10_000, 30_000)))
            ports.append(probe.getsockname()[1])
    return ports


async def eventually(holds: Callable[[], bool], seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not holds():
                await asyncio.sleep(0.01)


async def ignore(_: Exception) -> None:
    pass


async def request(client: Client, data: bytes) -> bool:
    with contextlib.suppress(nats.errors.Error):
        return (await client.request("jobs", data, timeout=TIMEOUT)).data == data
    return False


class Servers:
    """Three servers, which reach each other through proxies if there is a delay."""

    def __init__(self, program: str, delay: float) -> None:
        self.program, self.delay = program, delay
        self.clients, self.links, proxies = (free_ports(random.Random()) for _ in range(3))
        self.dialed = proxies if delay else self.links
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, node: int) -> None:
        client, link, dialed = (f"127.0.0.1:{it[node]}" for it in (self.clients, self.links, self.dialed))
        others = [f"127.0.0.1:{self.dialed[other]}" for other in NODES if other != node]
        if self.program == ZMESH:
            words = [
                "serve",
                f"--id=n{node}",
                f"--nats={client}",
                f"--bind=tcp://{link}",
            ]
            words += [
                f"--advertise=tcp://{dialed}",
                *(f"--peer=tcp://{it}" for it in others),
            ]
        else:
            words = [
                "--addr=127.0.0.1",
                f"--port={self.clients[node]}",
                "--cluster_name=test",
            ]
            words += [f"--cluster=nats://{link}", f"--cluster_advertise={dialed}"]
            words += ["--routes=" + ",".join(f"nats://{it}" for it in others)]
        quiet = subprocess.DEVNULL
        self.processes[node] = subprocess.Popen([self.program, *words], stdout=quiet, stderr=quiet)

    async def stop(self, node: int, how: signal.Signals) -> None:
        self.processes[node].send_signal(how)
        await asyncio.to_thread(self.processes[node].wait, DEADLINE)

    async def connect(self, node: int) -> Client:
        async with asyncio.timeout(DEADLINE):
            while True:
                with contextlib.suppress(OSError):
                    socket.create_connection(("127.0.0.1", self.clients[node])).close()
                    url = f"nats://127.0.0.1:{self.clients[node]}"
                    return await nats.connect(url, allow_reconnect=False, error_cb=ignore)
                await asyncio.sleep(0.02)

    async def proxy(self, node: int) -> None:
        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            loop = asyncio.get_running_loop()
            while data := await reader.read(1 << 16):
                loop.call_later(self.delay, writer.write, data)
            loop.call_later(self.delay, writer.close)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError), contextlib.closing(writer):
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.links[node])
                await asyncio.gather(forward(reader, far_writer), forward(far_reader, writer))

        await asyncio.start_server(serve, "127.0.0.1", self.dialed[node])


class Service:
    """A client that subscribes to the events, and answers requests in a queue group."""

    def __init__(self, node: int, client: Client) -> None:
        self.node, self.client = node, client
        self.owed: set[int] = set()
        self.got: set[int] = set()

    async def subscribe(self) -> None:
        async def note(message: Msg) -> None:
            self.got.add(int(message.data))

        async def answer(message: Msg) -> None:
            await message.respond(message.data)

        await self.client.subscribe("events", cb=note)
        await self.client.subscribe("jobs", queue="workers", cb=answer)
        # The first PING of nats-py overtakes the subscriptions.
        for _ in range(2):
            await self.client.flush(DEADLINE)


class World:
    def __init__(self, servers: Servers, seed: int) -> None:
        self.servers, self.rng = servers, random.Random(seed)
        self.services: list[Service] = []
        self.requests: list[asyncio.Task[bool]] = []
        self.sent = self.lost = self.failed = 0

    async def add(self, node: int) -> None:
        service = Service(node, await self.servers.connect(node))
        await service.subscribe()
        self.services.append(service)

    async def remove(self, node: int) -> list[Service]:
        """Takes the services of a node out of the traffic. They stay connected."""
        await self.settle()
        removed = [it for it in self.services if it.node == node]
        self.services = [it for it in self.services if it.node != node]
        return removed

    async def wait_for_routes(self) -> None:
        """Waits until every service hears every other. A nats-server does not confirm that."""
        async with asyncio.timeout(DEADLINE):
            for sender in self.services:
                self.sent += 1
                while not all(self.sent in it.got for it in self.services):
                    await sender.client.publish("events", b"%d" % self.sent)
                    await asyncio.sleep(0.05)

    async def traffic(self, steps: int, *, avoid: int | None = None, size: int = 0) -> None:
        """Publishes and requests at each step, without waiting for the result."""
        for _ in range(steps):
            client = self.rng.choice([it for it in self.services if it.node != avoid]).client
            self.sent += 1
            for service in self.services:
                service.owed.add(self.sent)
            await client.publish("events", (b"%d" % self.sent).ljust(size))
            self.requests.append(asyncio.create_task(request(client, b"%d" % self.sent)))
            await asyncio.sleep(0.01)

    async def settle(self) -> None:
        """Waits for what is owed, and counts what is missing."""
        self.failed += (await asyncio.gather(*self.requests)).count(False)
        self.requests.clear()
        await eventually(lambda: all(it.owed <= it.got for it in self.services), TIMEOUT)
        for service in self.services:
            self.lost += len(service.owed - service.got)
            service.owed.clear()


async def pause(world: World) -> None:
    node = world.rng.choice(NODES)
    world.servers.processes[node].send_signal(signal.SIGSTOP)
    await world.traffic(world.rng.randrange(100, 300), avoid=node, size=30_000)
    world.servers.processes[node].send_signal(signal.SIGCONT)


async def kill(world: World) -> None:
    node = world.rng.choice(NODES)
    await world.remove(node)
    await world.servers.stop(node, signal.SIGKILL)
    await world.add((node + 1) % len(NODES))
    await world.traffic(100)


async def rolling_restart(world: World) -> None:
    for node in world.rng.sample(NODES, len(NODES)):
        await world.remove(node)
        stopping = asyncio.create_task(world.servers.stop(node, signal.SIGTERM))
        await world.traffic(150)
        await stopping
        world.servers.start(node)
        await world.add(node)
        await world.traffic(50)


async def moving_worker(world: World) -> None:
    """The only worker stays in the traffic while its node stops, and reconnects."""
    urls = [f"nats://127.0.0.1:{port}" for port in world.servers.clients]

    async def connect(node: int) -> Client:
        order = urls[node:] + urls[:node]
        return await nats.connect(order, dont_randomize=True, reconnect_time_wait=0.1, error_cb=ignore)

    async def answer(message: Msg) -> None:
        await asyncio.sleep(0.005)
        await message.respond(message.data)

    for service in world.services:
        await service.client.close()
    stopped, callers = world.rng.choice(NODES), [Service(node, await connect(node)) for node in NODES]
    worker = await connect(stopped)
    await worker.subscribe("jobs", queue="workers", cb=answer)
    for caller in callers:
        while not await request(caller.client, b"ready"):
            await asyncio.sleep(0.05)
    world.services = [it for it in callers if it.node != stopped]
    stopping = asyncio.create_task(world.servers.stop(stopped, signal.SIGTERM))
    await world.traffic(200)
    await stopping
    world.services = []


async def reconnects(world: World) -> None:
    for _ in range(10):
        leaving = await world.remove(world.rng.choice(world.services).node)
        for _ in leaving:
            await world.add(world.rng.choice(NODES))
        for service in leaving:
            await service.client.close()
        # Its own server has then noticed, but not the others, if there is a delay.
        await asyncio.sleep(0.02)
        await world.traffic(20)


async def slow_client(world: World) -> None:
    address = ("127.0.0.1", world.servers.clients[world.rng.choice(NODES)])
    with socket.create_connection(address) as hung:
        hung.sendall(b'CONNECT {"verbose":false}\r\nSUB events 1\r\n')
        await world.traffic(300, size=100_000)
        await world.settle()


async def delay(world: World) -> None:
    await world.traffic(100)
    await reconnects(world)


Scenario = Callable[[World], Awaitable[None]]


@contextlib.asynccontextmanager
async def running(servers: Servers) -> AsyncIterator[None]:
    try:
        for node in NODES:
            if servers.delay:
                await servers.proxy(node)
            servers.start(node)
        yield
    finally:
        for process in servers.processes.values():
            process.kill()
            process.wait()


async def run(program: str, scenario: Scenario, seed: int) -> Missed:
    world = World(Servers(program, 0.05 if scenario is delay else 0), seed)
    async with running(world.servers):
        for node in NODES:
            await world.add(node)
        await world.wait_for_routes()
        await scenario(world)
        await world.settle()
    return Missed(world.lost, world.failed)


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize(
    "scenario", [pause, kill, rolling_restart, moving_worker, reconnects, slow_client, delay]
)
def test_zmesh_misses_no_more_than_nats_server(scenario: Scenario, seed: int) -> None:
    ours, theirs = (asyncio.run(run(program, scenario, seed)) for program in (ZMESH, "nats-server"))
    print(f"{scenario.__name__} {seed}: zmesh {ours}, nats-server {theirs}")
    assert ours.messages <= theirs.messages
    assert ours.requests <= theirs.requests
