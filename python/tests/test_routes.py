"""A sample of the messaging guarantees on each route, while a relay fails."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import BINARY, wait_until

import zmesh
import zmesh.aio


@contextlib.contextmanager
def relay(name: str, *flags: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    command = [BINARY, "serve", "--id", name, "--bind", "tcp://127.0.0.1:0", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, next(iter(process.stdout or ())).split("address=")[1].strip()
        finally:
            process.kill()


@pytest.mark.parametrize("transport", ["native", "libzmq"])
@pytest.mark.parametrize("fault", [signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP])
def test_conversation_outlasts_its_relay(transport: str, fault: int) -> None:
    with (
        relay("n2", "--transport", transport) as (first, address),
        zmesh.Node("server", connect=address, timeout=30) as server,
        zmesh.Node("caller", connect=address, timeout=30) as caller,
        ThreadPoolExecutor() as pool,
    ):
        ticks: list[int] = []
        has_begun, may_end = threading.Event(), threading.Event()
        server.on_tick("number")(lambda _, number: ticks.append(number))

        @server.serve("long")
        def long(sender: zmesh.Peer, _: None) -> bool:
            has_begun.set()
            return may_end.wait(30)

        server.wait_for("caller")
        caller.wait_for("server")
        events = server.subscribe("number", timeout=30)
        call = pool.submit(caller.request, "server", "long")
        assert has_begun.wait(30)
        wait_until(lambda: caller.publish("number", -1))
        assert [(it.via, it.relay_reason) for it in caller.reachable()] == [("n2", "not_listening")]
        with relay("n1", "--transport", transport, "--peer", address) as (second, _):
            # These names prefer the second relay.
            wait_until(lambda: [it.via for it in caller.reachable() if it.id == "server"] == ["n1"])
            for number in range(300):
                if number == 100:
                    second.send_signal(fault)
                caller.tick("server", "number", number)
                assert caller.publish("number", number) == 1
            may_end.set()
            assert call.result() is True
            assert [next(events).payload for _ in range(301)] == list(range(-1, 300))
            wait_until(lambda: ticks == list(range(300)))
        assert first.poll() is None


@pytest.mark.parametrize("listen", [True, None])
def test_service_that_listens_is_dialed(monkeypatch: pytest.MonkeyPatch, listen: bool | None) -> None:
    monkeypatch.setenv("ZMESH_LISTEN", "no" if listen else "Yes")
    with (
        relay("n2") as (_, address),
        zmesh.Node("server", connect=address, listen=listen) as server,
        zmesh.Node("caller", connect=address, listen=False) as caller,
    ):
        wait_until(lambda: server.address in [it.address for it in caller.peers()])
        assert caller.reachable() == []


@pytest.mark.parametrize("listen", [True, False])
def test_publisher_waits_for_its_first_link_and_fails_without_one(listen: bool) -> None:
    with relay("n1") as (process, address), zmesh.Node("server", connect=address) as server:
        events = server.subscribe("event", timeout=30)
        server.wait_for("n1", timeout=30)
        process.send_signal(signal.SIGSTOP)
        threading.Timer(1.5, process.send_signal, [signal.SIGCONT]).start()
        with zmesh.Node(connect=address, listen=listen, timeout=30) as node:
            assert (node.publish("event", 7), next(events).payload) == (1, 7)
            server.close()
            process.kill()
            wait_until(lambda: not node.peers())
            with pytest.raises(zmesh.Unreachable):
                node.publish("event", 8)


@pytest.mark.parametrize("listen", [True, False])
def test_overlapping_publications_of_a_starting_node_keep_their_order(listen: bool) -> None:
    async def publish(address: str) -> None:
        async with zmesh.aio.Node(connect=address, listen=listen, timeout=30) as node:
            tasks = []
            for number in range(2000):
                tasks.append(asyncio.ensure_future(node.publish("event", number)))
                await asyncio.sleep(0)
            assert await asyncio.gather(*tasks) == [1] * 2000

    with relay("n1") as (_, address), zmesh.Node("server", connect=address) as server:
        events = server.subscribe("event", timeout=30)
        server.wait_for("n1", timeout=30)
        asyncio.run(publish(address))
        assert [next(events).payload for _ in range(2000)] == list(range(2000))
