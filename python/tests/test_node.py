"""Requests, ticks and presence, between Python nodes and with nodes of the binary."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from conftest import BINARY, Cluster

import zmesh
import zmesh.aio


@pytest.fixture
def adder() -> Iterator[zmesh.Node]:
    """A node with handlers of all kinds."""
    with zmesh.Node("adder", bind="tcp://127.0.0.1:0", labels={"role": "math"}) as node:

        @node.on_request("math.sum")
        def total(sender: zmesh.Peer, numbers: list[int]) -> int:
            return sum(numbers)

        @node.on_request("echo.*")
        def echo(sender: zmesh.Peer, value: Any) -> Any:
            return value

        @node.on_request("account.close")
        def refuse(sender: zmesh.Peer, value: Any) -> None:
            raise zmesh.HandlerError(0x8001, f"{sender.id} may not")

        @node.on_request("told")
        def told(sender: zmesh.Peer, value: Any) -> dict[str, str]:
            return dict(sender.headers)

        @node.on_request("slow")
        def slow(sender: zmesh.Peer, seconds: float) -> None:
            time.sleep(seconds)

        yield node


@pytest.fixture
def asker(adder: zmesh.Node) -> Iterator[zmesh.Node]:
    """A node connected to `adder`."""
    with zmesh.Node("asker", connect=adder.address) as node:
        yield node


def test_request_right_after_the_start_is_answered(adder: zmesh.Node) -> None:
    """The caller does not have to wait for the link."""
    with zmesh.Node(connect=adder.address) as node:
        assert node.request("adder", "math.sum", [1, 2, 3]) == 6
        assert node.request({"role": "math"}, "math.sum", [1, 2]) == 3


def test_headers_come_with_the_message(asker: zmesh.Node) -> None:
    """Header names follow HTTP rules, and invalid headers are rejected before sending."""
    assert asker.request("adder", "told") == {}
    assert asker.request("adder", "told", headers={"Tenant": "grün"}) == {"tenant": "grün"}
    for headers in ({"a b": "c"}, {"a": "b\r\n"}, {"a": "x" * 9_000}, {str(n): "" for n in range(65)}):
        with pytest.raises(zmesh.Error) as error:
            asker.request("adder", "told", headers=headers)
        assert error.value.effect == "none"


@dataclass
class Point:
    x: int
    y: int


@pytest.mark.parametrize(
    "value",
    [None, True, -5, 1.5, "grün", b"\x00\xff", [1, [2]], {"a": {"b": 1}, 7: 8}, 2**64 - 1, "x" * 1_000_000],
)
def test_payloads_round_trip(asker: zmesh.Node, value: object) -> None:
    """Each value has a MessagePack representation."""
    assert asker.request("adder", "echo.any", value) == value


def test_dataclasses_become_maps_and_raw_bytes_stay_raw(asker: zmesh.Node) -> None:
    """These are the forms that other languages expect."""
    assert asker.request("adder", "echo.point", Point(1, 2)) == {"x": 1, "y": 2}
    raw = asker.request("adder", "echo.raw", zmesh.Raw(b"\xc1"))
    assert raw == b"\xc1" and isinstance(raw, zmesh.Raw)


def test_errors_report_their_effect(asker: zmesh.Node) -> None:
    """Each failure raises its own exception type."""

    def error_of(*request: Any, **settings: Any) -> zmesh.Error:
        with pytest.raises(zmesh.Error) as caught:
            asker.request(*request, **settings)
        return caught.value

    nobody = error_of("nobody", "math.sum", [])
    assert isinstance(nobody, zmesh.Unreachable) and nobody.effect == "none"
    assert error_of("adder", "math.product", []).code == "NO_HANDLER"
    own = error_of("adder", "account.close")
    assert own.detail == 0x8001 and "asker may not" in str(own)
    failed = error_of("adder", "math.sum", "text")
    assert failed.code == "HANDLER_ERROR" and failed.effect == "unknown"
    late = error_of("adder", "slow", 0.5, timeout=0.05)
    assert isinstance(late, TimeoutError) and late.effect == "unknown"
    assert error_of("adder", "_system").code == "INVALID_SUBJECT"
    assert error_of("adder", "math.sum", object()).code == "INVALID_PAYLOAD"
    assert error_of("adder", "math.sum", b"x" * (8 << 20)).code == "PAYLOAD_TOO_LARGE"


def test_messages_of_one_peer_are_handled_in_their_order(adder: zmesh.Node, asker: zmesh.Node) -> None:
    """This holds although handlers run on several threads."""
    came, all_came = list[int](), threading.Event()

    @adder.on_tick("count")
    def count(sender: zmesh.Peer, number: int) -> None:
        came.append(number)
        if number == 199:
            all_came.set()

    for number in range(200):
        asker.tick("adder", "count", number)
    assert all_came.wait(10)
    assert came == list(range(200))
    assert asker.tick_all({"role": "math"}, "count", 0) == 1


def test_exit_in_a_handler_is_contained(adder: zmesh.Node, asker: zmesh.Node) -> None:
    """`SystemExit` stops neither the program nor the handling of the caller's messages."""
    adder.on_request("exit")(lambda sender, value: sys.exit(value))
    with pytest.raises(zmesh.Error, match="SystemExit"):
        asker.request("adder", "exit", 3)
    assert asker.request("adder", "math.sum", [1]) == 1


def test_requests_go_both_ways_on_one_link(adder: zmesh.Node, asker: zmesh.Node) -> None:
    """This includes requests sent from a request handler."""

    @asker.on_request("name")
    def name(sender: zmesh.Peer, value: None) -> str:
        return "Ada"

    @adder.on_request("greet")
    def greet(sender: zmesh.Peer, value: None) -> str:
        return f"hello {adder.request(sender, 'name')}"

    assert asker.request("adder", "greet") == "hello Ada"


def test_requests_to_a_lost_node_fail_immediately(asker: zmesh.Node, adder: zmesh.Node) -> None:
    """The requests fail long before their deadline."""
    asker.wait_for("adder")
    threading.Timer(0.2, adder.close).start()
    began = time.monotonic()
    with pytest.raises(zmesh.Unreachable) as caught:
        asker.request("adder", "slow", 5, timeout=30)
    assert caught.value.effect == "unknown" and time.monotonic() - began < 3


def test_restarted_node_joins_again(asker: zmesh.Node, adder: zmesh.Node) -> None:
    """It uses the same address, with a new incarnation."""
    before, address = asker.wait_for("adder"), adder.address
    adder.close()
    with zmesh.Node("adder", bind=address) as again:
        again.on_request("math.sum")(lambda sender, numbers: sum(numbers))
        deadline = time.monotonic() + 10
        while asker.wait_for("adder", timeout=10).incarnation == before.incarnation:
            assert time.monotonic() < deadline
        assert asker.request("adder", "math.sum", [4, 5]) == 9


def test_error_explains_why_no_peer_joined() -> None:
    """Covers a mesh mismatch, and an address where nothing is listening."""
    with zmesh.Node("lonely", bind="tcp://127.0.0.1:0", cluster="other") as other:
        free = other.address
        with zmesh.Node(connect=free) as node, pytest.raises(zmesh.Unreachable, match="another mesh"):
            node.request("lonely", "a")
    with zmesh.Node(connect=free) as node:
        for ask in (
            lambda: node.wait_for("lonely", timeout=0.3),
            lambda: node.kv.get("a", timeout=0.3),
            lambda: node.log.append("a", "b", timeout=0.3),
            lambda: next(node.log.tail("a", timeout=0.3)),
        ):
            with pytest.raises(zmesh.Unreachable, match="nothing is listening") as caught:
                ask()
            assert caught.value.effect == "none"


def test_invalid_settings_are_refused_immediately() -> None:
    """Validation happens before anything is started."""
    with pytest.raises(ValueError, match="invalid node name"):
        zmesh.Node("a b")
    with pytest.raises(zmesh.Error, match="invalid address"):
        zmesh.Node(connect="10.0.0.1:7700")
    with zmesh.Node(bind="tcp://127.0.0.1:0") as node, pytest.raises(zmesh.Error) as caught:
        zmesh.Node(bind=node.address)
    assert caught.value.code == "BIND_FAILED"


def test_closed_node_refuses_calls() -> None:
    """A call fails immediately instead of waiting for its deadline."""
    node = zmesh.Node(bind="tcp://127.0.0.1:0")
    node.close()
    node.close()
    with pytest.raises(zmesh.Error) as caught:
        node.request("adder", "math.sum", [])
    assert caught.value.code == "SHUTTING_DOWN"


def test_asyncio_has_the_same_api(adder: zmesh.Node) -> None:
    """Handlers can await, and cancelling a request has no side effects."""

    async def scenario() -> None:
        async with zmesh.aio.Node("helper", connect=adder.address) as node:

            @node.on_request("later")
            async def later(sender: zmesh.Peer, value: int) -> int:
                await asyncio.sleep(0.01)
                return value + 1

            assert await node.request("adder", "math.sum", [1, 2, 3]) == 6
            replies = await asyncio.gather(
                *(node.request("adder", "echo.x", number) for number in range(100))
            )
            assert replies == list(range(100))
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(node.request("adder", "slow", 0.3), 0.05)
            assert await asyncio.to_thread(adder.request, "helper", "later", 1) == 2

    asyncio.run(scenario())


def test_async_handler_needs_asyncio(adder: zmesh.Node) -> None:
    """Without an event loop, the handler would never run."""

    async def handler(sender: zmesh.Peer, value: int) -> int:
        return value

    with pytest.raises(TypeError, match=r"zmesh\.aio"):
        adder.on_request("later")(handler)


def test_program_exits_without_closing_its_nodes() -> None:
    """Neither the node's thread nor a hung handler prevents the exit."""
    program = """
import time, zmesh
node = zmesh.Node("a", bind="tcp://127.0.0.1:0")
node.on_request("hang")(lambda sender, value: time.sleep(60))
asker = zmesh.Node(connect=node.address)
try:
    asker.request("a", "hang", timeout=0.2)
except zmesh.DeadlineExceeded:
    print("late")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=20)
    assert (done.returncode, done.stdout, done.stderr) == (0, "late\n", "")


def test_nodes_of_the_binary_are_peers(cluster: Cluster) -> None:
    """They find this node by id, through the member to which it announced its address."""
    with cluster.node(name="adder", bind="tcp://127.0.0.1:0") as node:
        node.on_request("math.sum")(lambda sender, numbers: sum(numbers))
        for address in cluster.addresses:
            node.wait_for("n1")
            words = ["request", "--to", "adder", "--cluster", cluster.name, "--connect", address]
            done = subprocess.run(
                [BINARY, *words, "math.sum", "[1,2,3]"], capture_output=True, text=True, timeout=30
            )
            assert (done.returncode, done.stdout.strip()) == (0, "6"), done.stderr
