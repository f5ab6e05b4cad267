"""Runs examples/orders with two of everything, and kills one process while all parts call each other.

ZMESH selects the binary, next to which the example is built. ZMESH_NODE_MODULES contains the NATS client.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import zmesh

ZMESH = Path(os.environ["ZMESH"]).resolve()
EXAMPLE = Path(__file__).parents[3] / "examples/orders"
DEADLINE = 60
REPLIES = {
    "orders.create": {"total": 550, "in_stock": True},
    "stock.reorder": {"units": 8, "cost": 3350},
    "prices.offer": {"price": 550, "is_scarce": True},
    "shipping.plan": {"parcels": 5, "insured": 2000},
}
# The calls of each operation before the kill, and after it.
CALLS = 50

Processes = dict[str, list["subprocess.Popen[bytes]"]]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[tuple[zmesh.Node, Processes]]:
    (tmp_path / "node_modules").symlink_to(os.environ["ZMESH_NODE_MODULES"])
    processes: Processes = {}
    with ExitStack() as stack:

        def start(name: str, *command: str | Path, **variables: str) -> subprocess.Popen[bytes]:
            process = stack.enter_context(
                subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE)
            )
            stack.callback(process.kill)
            processes.setdefault(name, []).append(process)
            return process

        nodes: list[dict[str, str]] = []
        for _ in range(2):
            flags = [
                "--bind=tcp://127.0.0.1:0",
                "--nats=127.0.0.1:0",
                "--zmq=127.0.0.1:0",
                "--log-level=error",
            ]
            node = start(
                "node", ZMESH, "serve", "--json", *flags, *(f"--peer={it['address']}" for it in nodes)
            )
            assert node.stdout
            nodes.append(json.loads(node.stdout.readline()))
        peers = [it["address"] for it in nodes]
        prices = shutil.copy(EXAMPLE / "prices.mjs", tmp_path)
        for node_ports in nodes:
            start("orders", ZMESH.parent / "examples/orders", ZMESH_PEERS=",".join(peers))
            start("stock", sys.executable, EXAMPLE / "stock.py", ZMESH_PEERS=",".join(peers))
            start("prices", "node", prices, NATS_URL=node_ports["nats"])
            start("shipping", sys.executable, EXAMPLE / "shipping.py", ZMQ_URL=f"tcp://{node_ports['zmq']}")
        flags = ["--bind=tcp://127.0.0.1:0", "--http=127.0.0.1:0", "--log-level=error", f"--peer={peers[0]}"]
        gateway = start("gateway", ZMESH, "serve", "--json", *flags)
        assert gateway.stdout
        address = json.loads(gateway.stdout.readline())["http"]
        for subject in REPLIES:
            until_two_nodes_serve(address, subject)
        yield stack.enter_context(zmesh.Node(connect=peers)), processes


def until_two_nodes_serve(address: str, subject: str) -> None:
    """The HTTP gateway names the node that replied."""
    deadline, replied = time.monotonic() + DEADLINE, set()
    while len(replied) < 2:
        assert time.monotonic() < deadline, f"{subject}: only {replied} replied"
        with suppress(HTTPError), urlopen(f"http://{address}/v1/calls/{subject}", b'"tea"') as reply:
            replied.add(reply.headers["Zmesh-Node"])
        time.sleep(0.01)


@pytest.mark.parametrize("victim", ["node", "orders", "stock", "prices", "shipping"])
def test_no_call_fails_when_a_process_is_killed(shop: tuple[zmesh.Node, Processes], victim: str) -> None:
    customer, processes = shop
    warm, killed = threading.Barrier(len(REPLIES) + 1), threading.Event()

    def call(subject: str) -> None:
        assert customer.call(subject, "tea", idempotent=True, timeout=20) == REPLIES[subject]

    def keep_calling(subject: str) -> None:
        for _ in range(CALLS):
            call(subject)
        warm.wait(DEADLINE)
        while not killed.is_set():
            call(subject)
        for _ in range(CALLS):
            call(subject)

    with ThreadPoolExecutor(len(REPLIES)) as pool:
        callers = pool.map(keep_calling, REPLIES)
        try:
            warm.wait(DEADLINE)
            processes[victim][0].kill()
            processes[victim][0].wait()
        finally:
            killed.set()
            list(callers)
