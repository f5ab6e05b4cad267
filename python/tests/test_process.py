"""The interpreter: Ctrl-C, exit, fork, threads and event loops."""

from __future__ import annotations

import asyncio
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

import zmesh
import zmesh.aio

unix = pytest.mark.skipif(sys.platform == "win32", reason="needs signals and fork")


@pytest.fixture
def echo() -> Iterator[zmesh.Node]:
    with zmesh.Node("echo", bind="tcp://127.0.0.1:0") as node:
        node.serve("echo")(lambda sender, value: value)
        yield node


def output_of(program: str, *arguments: str) -> str:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@unix
@pytest.mark.parametrize("wait", ["node.wait_closed()", "next(news)", "node.wait_for('nobody', timeout=600)"])
def test_ctrl_c_interrupts_a_wait_and_the_node_stays_usable(wait: str) -> None:
    program = f"""
import os, signal, threading, zmesh
signal.signal(signal.SIGINT, signal.default_int_handler)
node = zmesh.Node(bind="tcp://127.0.0.1:0")
news = node.subscribe("news", echo=True)
try:
    threading.Timer(0.1, os.kill, (os.getpid(), {signal.SIGINT:d})).start()
    {wait}
except KeyboardInterrupt:
    node.publish("news", "later")
    print(next(news).payload)
"""
    assert output_of(program) == "later\n"


def test_exit_sends_what_is_queued(echo: zmesh.Node) -> None:
    came: queue.SimpleQueue[int] = queue.SimpleQueue()
    echo.on_tick("count")(lambda sender, number: came.put(number))
    program = """
import sys, threading, zmesh
node = zmesh.Node(connect=sys.argv[1])
node.wait_for("echo", timeout=30)
threading.Thread(target=list, args=(node.subscribe("nothing"),), daemon=True).start()
for number in range(500):
    node.tick("echo", "count", number)
"""
    output_of(program, echo.address)
    assert [came.get(timeout=30) for _ in range(500)] == list(range(500))


def test_exit_is_clean_while_daemon_threads_are_calling() -> None:
    """Encoding a dataclass and creating an error run Python code below Rust frames."""
    program = """
import dataclasses, threading, zmesh
point, called = dataclasses.make_dataclass("Point", ["x"])(1), threading.Event()
node = zmesh.Node(bind="tcp://127.0.0.1:0")
node.serve("echo")(lambda sender, value: point)
def call():
    while True:
        try:
            node.call("echo", [point] * 20)
        except zmesh.Error:
            pass
        called.set()
for _ in range(4):
    threading.Thread(target=call, daemon=True).start()
called.wait()
"""
    for _ in range(3):
        output_of(program)


@unix
def test_forked_child_starts_its_own_node_and_leaves_the_parents_alone() -> None:
    program = """
import os, sys, zmesh
parent = zmesh.Node("parent", bind="tcp://127.0.0.1:0", timeout=30)
parent.serve("echo")(lambda sender, value: value)
address, (asked, ask), (rebound, rebind) = parent.address, os.pipe(), os.pipe()
if os.fork() == 0:
    os.close(rebind)
    parent.close()
    del parent
    with zmesh.Node(connect=address, timeout=30) as own:
        own.wait_for("parent")
        print(own.request("parent", "echo", "child"), flush=True)
    os.close(ask)
    os.read(rebound, 1)
    sys.exit()
os.close(ask)
os.read(asked, 1)
parent.close()
print(zmesh.Node("parent", bind=address).address == address)  # The child does not keep the port.
os.close(rebind)
print(os.wait()[1])
"""
    assert output_of(program) == "child\nTrue\n0\n"


def test_threads_share_a_node_and_wait_without_the_gil(echo: zmesh.Node) -> None:
    """No request is answered until all are in their handlers, which need the GIL."""
    together = threading.Barrier(6, timeout=30)
    echo.serve("meet")(lambda sender, value: together.wait())
    with zmesh.Node(connect=echo.address, timeout=30) as node, ThreadPoolExecutor(6) as threads:
        node.wait_for("echo")
        assert sorted(threads.map(lambda _: node.request("echo", "meet"), range(6))) == list(range(6))
        assert list(threads.map(lambda it: node.request("echo", "echo", it), range(500))) == list(range(500))


def test_closing_ends_the_waits_of_other_threads(echo: zmesh.Node) -> None:
    first, second = echo.subscribe("a"), echo.subscribe("a")
    with ThreadPoolExecutor() as threads:
        waits: list[Future[Any]] = [
            threads.submit(lambda: list(first)),
            threads.submit(lambda: list(second)),
            threads.submit(echo.wait_closed),
        ]
        first.close()
        assert waits[0].result(30) == []
        echo.close()
        assert [wait.result(30) for wait in waits] == [[], [], None]


class _LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Like the default loop of Windows."""

    def add_reader(self, *arguments: object) -> None:
        raise NotImplementedError


@pytest.mark.parametrize("kind", [asyncio.SelectorEventLoop, _LoopWithoutReaders])
def test_node_works_in_a_later_event_loop(echo: zmesh.Node, kind: type[asyncio.AbstractEventLoop]) -> None:
    async def start() -> zmesh.aio.Node:
        node = zmesh.aio.Node(connect=echo.address, timeout=30)
        await node.wait_for("echo")
        return node

    node, later = asyncio.run(start()), kind()
    assert later.run_until_complete(node.request("echo", "echo", 7)) == 7
    later.run_until_complete(node.close())
    later.close()


def test_cancelled_waits_lose_no_message() -> None:
    async def main() -> None:
        async with (
            zmesh.aio.Node(bind="tcp://127.0.0.1:0") as node,
            node.subscribe("n", echo=True) as numbers,
        ):
            for number in range(200):
                waiting = asyncio.ensure_future(numbers.__anext__())
                await asyncio.sleep(0)
                await node.publish("n", number)
                for _ in range(number % 4):
                    await asyncio.sleep(0)
                cancelled = waiting.cancel()
                assert (await (numbers.__anext__() if cancelled else waiting)).payload == number

    asyncio.run(main())
