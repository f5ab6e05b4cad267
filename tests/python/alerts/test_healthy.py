"""Beside healthy programs on every port, no alert fires, and neither status nor the console warns."""

from __future__ import annotations

import asyncio
import re
import struct
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import count

import nats
import redis.asyncio
import zmq
import zmq.asyncio
from members import DEADLINE, Lab, Member
from nats.aio.msg import Msg
from nats.js.api import ConsumerConfig
from prometheus import Prometheus, fired

# Longer than the minute for which a JetStream client counts as present after a request.
DURATION = 70
PAUSE = 0.5
BACKLOG = 300
# The number of a member is the last digit of its ports.
PORTS = {"nats-websocket": 428, "zmq": 555, "tcp-kv": 655, "tcp-log": 900}

# Apart from these tables and counters, status prints only problems.
FIGURES = re.compile(
    r"$| *(NODE|n\d)  |n\d (pub/sub|dropped): |backups: the newest is \S+( \S+)? old; [^;]*$"
)

# A program yields after each round of its work.
Rounds = AsyncGenerator[None, None]


def port(member: Member, name: str) -> int:
    return 10 * PORTS[name] + member.number


async def http(member: Member) -> Rounds:
    def work() -> None:
        member.request("PUT", "/v1/keys/page?ttl=2s", b"text")
        member.request("POST", "/v1/topics/visits/records", b"page")
        member.request("POST", "/v1/publications/visits.page", b"1")

    while True:
        await asyncio.to_thread(work)
        yield


async def native_worker(member: Member) -> Rounds:
    member.lab.spawn("worker", *member.command("log consume mails workers -- cat"))
    while "mails" not in await asyncio.to_thread(member.zmesh, "log groups list"):
        await asyncio.sleep(PAUSE)
    while True:
        job = await asyncio.to_thread(member.zmesh, "job enqueue mails hello")
        assert "hello" in await asyncio.to_thread(member.zmesh, f"job show mails {job} --wait 1min")
        yield


async def redis_queue(member: Member) -> Rounds:
    async with redis.asyncio.Redis(port=member.redis, socket_timeout=DEADLINE) as client:
        while True:
            await client.set("session", "ada", ex=2)
            await client.eval("return redis.call('LPUSH', KEYS[1], 'job')", 1, "queue")
            assert await client.brpop(["queue"], 1)
            await client.publish("news", "nobody listens")
            yield


async def nats_core(member: Member, url: str | None = None) -> Rounds:
    async def echo(message: Msg) -> None:
        await message.respond(message.data)

    async with await nats.connect(url or member.nats) as client:
        subject = client.new_inbox().replace("_INBOX", "echo")
        await client.subscribe(subject, "servers", echo)
        while True:
            assert (await client.request(subject, b"hello", DEADLINE)).data == b"hello"
            await client.publish("nobody.listens", b"hello")
            yield


def nats_websocket(member: Member) -> Rounds:
    return nats_core(member, f"ws://127.0.0.1:{port(member, 'nats-websocket')}")


async def pull_worker(member: Member) -> Rounds:
    async with await nats.connect(member.nats) as client:
        js = client.jetstream(timeout=DEADLINE)
        await js.add_stream(name="PULL", subjects=["pull"], retention="workqueue")
        worker = await js.pull_subscribe("pull", "workers")
        await asyncio.gather(*(js.publish("pull", b"job") for _ in range(BACKLOG)))
        while True:
            [message] = await worker.fetch(timeout=DEADLINE)
            await message.ack()
            yield


async def push_worker(member: Member) -> Rounds:
    async with await nats.connect(member.nats) as client:
        js = client.jetstream(timeout=DEADLINE)
        await js.add_stream(name="PUSH", subjects=["push"])
        await asyncio.gather(*(js.publish("push", b"job") for _ in range(BACKLOG)))
        worker = await js.subscribe("push", durable="workers", config=ConsumerConfig(max_ack_pending=5))
        while True:
            await (await worker.next_msg(DEADLINE)).ack()
            yield


async def postponing_worker(member: Member) -> Rounds:
    """Postpones its only message, and then sends no request for longer than a minute."""
    async with await nats.connect(member.nats) as client:
        js = client.jetstream(timeout=DEADLINE)
        await js.add_stream(name="LATER", subjects=["later"])
        worker = await js.subscribe("later", durable="workers")
        await js.publish("later", b"job")
        await (await worker.next_msg(DEADLINE)).nak(delay=3600)
        while True:
            assert not worker.pending_msgs
            yield


async def bucket(member: Member) -> Rounds:
    async with await nats.connect(member.nats) as client:
        js = client.jetstream(timeout=DEADLINE)
        settings = await js.create_key_value(bucket="settings", history=2)
        watcher = await settings.watchall()
        durable = await js.pull_subscribe("$KV.settings.>", "indexer", stream="KV_settings")
        for version in count():
            # The durable consumer is slower than the writer, so it misses overwritten values.
            for _ in range(4):
                revision = await settings.put("colour", str(version).encode())
            assert await settings.keys() == ["colour"]
            assert len(await settings.history("colour")) == 2
            async for entry in watcher:
                if entry and entry.revision == revision:
                    break
            [message] = await durable.fetch(timeout=DEADLINE)
            await message.ack()
            yield


async def zeromq(member: Member) -> Rounds:
    with zmq.asyncio.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.connect(f"tcp://127.0.0.1:{port(member, 'zmq')}")
        while True:
            for subject in b"zmesh.kv.set", b"zmesh.log.append", b"zmesh.publish":
                await socket.send_multipart([subject, b"weather", b"rain"])
                assert (await socket.recv_multipart())[0] == b"OK"
            yield


async def exchange(number: int, request: bytes, reply: bytes, length: int) -> Rounds:
    reader, writer = await asyncio.open_connection("127.0.0.1", number)
    try:
        while True:
            writer.write(request)
            assert (await reader.readexactly(length)).startswith(reply)
            yield
    finally:
        writer.close()


def tcp_kv(member: Member) -> Rounds:
    return exchange(port(member, "tcp-kv"), struct.pack(">BII1sI1s", 0, 1, 1, b"k", 1, b"v"), b"\x000", 8)


def tcp_log(member: Member) -> Rounds:
    return exchange(
        port(member, "tcp-log"), struct.pack("<IBii1s", 10, 1, -1, 1, b"v"), b"\x09\0\0\0\x02", 13
    )


PROGRAMS: list[Callable[[Member], Rounds]] = [
    http,
    native_worker,
    redis_queue,
    nats_core,
    nats_websocket,
    pull_worker,
    push_worker,
    postponing_worker,
    bucket,
    zeromq,
    tcp_kv,
    tcp_log,
]


def warnings(member: Member) -> set[str]:
    status = member.zmesh("status --all", check=False)
    remarks = {it for it in status.splitlines() if not FIGURES.match(it)}
    return remarks | {str(it) for it in member.get("/v1/monitor/nodes")["warnings"]}


def test_healthy_programs_raise_no_alert(lab: Lab) -> None:
    ports = [f"--{name}=127.0.0.1:{prefix}{{number}}" for name, prefix in PORTS.items()]
    members = lab.cluster("--log-groups=4", f"--backup-target={lab.disk('backups')}", *ports)
    prometheus = Prometheus(lab, *members)
    earlier = fired()
    rounds: Counter[str] = Counter()
    seen: set[str] = set()

    async def repeat(program: Callable[[Member], Rounds], member: Member) -> None:
        async with aclosing(program(member)) as work:
            async for _ in work:
                rounds[program.__name__] += 1
                await asyncio.sleep(PAUSE)

    async def main() -> None:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(repeat(it, members[at % 3])) for at, it in enumerate(PROGRAMS)]
            async with asyncio.timeout(DEADLINE):
                while len(rounds) < len(PROGRAMS):
                    await asyncio.sleep(PAUSE)
            end = time.monotonic() + DURATION
            while time.monotonic() < end:
                seen.update(await asyncio.to_thread(warnings, members[0]))
                await asyncio.sleep(2)
            for task in tasks:
                task.cancel()

    asyncio.run(main())
    assert min(rounds.values()) > 10, rounds
    assert prometheus.values('zmesh_group_lag_records{group="workers"} > 100'), "the backlog has ended"
    # Prometheus finds its targets a few seconds after it starts.
    assert earlier <= {"ZmeshNoTargets"}
    assert not fired() - earlier
    assert not seen, "\n".join(sorted(seen))
