"""A drain or an exit completes the work in progress, whoever starts it."""

from __future__ import annotations

import asyncio
import queue
from typing import Any

import pytest
from conftest import Cluster
from test_process import output_of, unix

import zmesh
import zmesh.aio

ANY_PORT = "tcp://127.0.0.1:0"


@unix
@pytest.mark.parametrize(
    ("prepare", "stop"),
    [
        ("node.drain_on_signal(timeout=10)", "signal.raise_signal(15)"),
        ("signal.signal(15, lambda *_: node.drain(10))", "signal.raise_signal(15)"),
        (
            "signal.signal(15, lambda number, frame: (node.drain(10), node.close()))",
            "signal.raise_signal(15)",
        ),
        ("pass", "node.drain(10)"),
    ],
)
def test_job_that_a_drain_interrupts_runs_once(cluster: Cluster, prepare: str, stop: str) -> None:
    program = f"""
import signal, sys, zmesh
with zmesh.Node(cluster=sys.argv[1], connect=sys.argv[2:], timeout=20) as node:
    topic = node.id
    node.log.append_batch(topic, ["a", "b"])
    {prepare}
    with node.log.join(topic, "g") as member:
        for job in member:
            with job, node.kv.lock(topic) as lock:
                {stop}
                node.kv.set(topic, "done", lock=lock)
with zmesh.Node(cluster=sys.argv[1], connect=sys.argv[2:], timeout=20) as node:
    with node.log.join(topic, "g", timeout=20) as member:
        job = next(member)
        print(job.record.text, job.tries)
"""
    assert output_of(program, cluster.name, *cluster.addresses) == "b 1\n"


@unix
@pytest.mark.parametrize("end", ["pass", "node.close()", "node.wait_closed()"])
def test_end_of_the_program_waits_for_the_drain_of_a_signal(end: str) -> None:
    program = f"""
import signal, threading, time, zmesh
node, other = (zmesh.Node(bind="{ANY_PORT}") for _ in range(2))
started = threading.Event()
node.on_tick("slow")(lambda *_: (started.set(), time.sleep(0.3), print("done", other.draining)))
node.drain_on_signal()
other.drain_on_signal()
node.tick(node.id, "slow")
started.wait()
signal.raise_signal(signal.SIGTERM)
assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
{end}
"""
    assert output_of(program) == "done True\n"


@unix
def test_signal_drains_an_asyncio_node() -> None:
    program = f"""
import asyncio, signal, zmesh.aio
async def main():
    async with zmesh.aio.Node(bind="{ANY_PORT}") as node:
        started = asyncio.Event()
        @node.on_tick("slow")
        async def slow(sender, value):
            started.set()
            await asyncio.sleep(0.3)
            print("done")
        node.drain_on_signal()
        await node.tick(node.id, "slow")
        await started.wait()
        signal.raise_signal(signal.SIGINT)
asyncio.run(main())
"""
    assert output_of(program) == "done\n"


@unix
def test_signal_has_its_earlier_effect_once_the_node_is_closed() -> None:
    program = f"""
import signal, zmesh
signal.signal(signal.SIGTERM, lambda *_: print("earlier"))
with zmesh.Node(bind="{ANY_PORT}") as node:
    node.drain_on_signal()
signal.raise_signal(signal.SIGTERM)
"""
    assert output_of(program) == "earlier\n"


def test_handler_that_drains_its_node_replies() -> None:
    async def main() -> None:
        async with zmesh.aio.Node(bind=ANY_PORT) as shop, zmesh.aio.Node(connect=shop.address) as web:
            shop.serve("stop")(lambda sender, value: shop.drain(5))
            assert await web.call("stop", timeout=30) == 0
            await shop.wait_closed()

    asyncio.run(main())
    with zmesh.Node(bind=ANY_PORT) as shop, zmesh.Node(connect=shop.address) as web:
        shop.serve("stop")(lambda sender, value: shop.drain(5))
        assert web.call("stop", timeout=30) == 0
        shop.wait_closed()


@unix
@pytest.mark.parametrize("run", ["send(node)", "threading.Timer(0.2, send, [node]).start()"])
def test_child_of_multiprocessing_sends_what_is_queued(run: str) -> None:
    program = f"""
import multiprocessing, sys, threading, zmesh
def send(node):
    for number in range(200):
        node.tick("parent", "count", [number, bytes(10_000)])
def child():
    node = zmesh.Node(connect=sys.argv[1])
    node.wait_for("parent", timeout=30)
    {run}
process = multiprocessing.get_context("fork").Process(target=child)
process.start()
process.join()
"""
    came: queue.SimpleQueue[Any] = queue.SimpleQueue()
    with zmesh.Node("parent", bind=ANY_PORT) as parent:
        parent.on_tick("count")(lambda sender, value: came.put(value[0]))
        output_of(program, parent.address)
        assert [came.get(timeout=10) for _ in range(200)] == list(range(200))


@unix
@pytest.mark.parametrize(
    "install",
    [
        "signal.signal(15, report); node.drain_on_signal()",
        "signal.signal(15, functools.partial(report)); node.drain_on_signal(); node.drain_on_signal()",
        "node.drain_on_signal(); ours = signal.signal(15, lambda *given: (ours(*given), report()))",
    ],
)
def test_handler_of_the_program_runs_once_beside_the_drain(install: str) -> None:
    program = f"""
import functools, signal, zmesh
node = zmesh.Node(bind="{ANY_PORT}")
report = lambda *_: print("report", node.draining)
{install}
signal.raise_signal(15)
node.wait_closed()
signal.raise_signal(15)
"""
    assert output_of(program) == "report True\n" * 2
