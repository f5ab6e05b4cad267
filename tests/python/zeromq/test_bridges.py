"""Unchanged programs through bridges. The oracle is the same pair, connected directly over libzmq."""

from __future__ import annotations

import itertools
import json
import random
import re
import signal
import socket
import subprocess
import sys
import time

import pytest
import zmq
from conftest import DEADLINE, HERE, Node, World, ask
from zmq.utils import z85

Messages = list[list[str]]
PAIRS = [("REQ", "REP"), ("REQ", "ROUTER"), ("DEALER", "REP"), ("DEALER", "ROUTER"), ("PUSH", "PULL")]
# Below the range from which the system takes the ports of connections.
PORTS = itertools.count(random.randrange(10_000, 30_000))


def free_address() -> str:
    for port in PORTS:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)):
                return f"127.0.0.1:{port}"
    raise AssertionError


def conversation(library: str, client: str, server: str) -> tuple[Messages, Messages]:
    """Requests and replies of all shapes that the two sockets accept."""
    rng = random.Random(client + server)
    # The REP socket of pyomq takes every empty frame for a delimiter.
    sizes = [1, 5, 300, 70_000] + [0, 0] * (library != "pyomq" or server != "REP")

    def frames() -> list[str]:
        return [rng.randbytes(rng.choice(sizes)).hex() for _ in range(rng.randint(1, 5))]

    requests, replies = [], []
    for _ in range(60):
        ids = [rng.randbytes(4).hex() for _ in range(rng.choice([0, 0, 1, 2]))]
        has_envelope = client == "DEALER" and (server == "REP" or rng.random() < 0.5)
        envelope = [*ids, ""] if has_envelope else []
        requests.append(envelope + frames())
        if server != "ROUTER":
            replies.append(frames())
        else:
            replies.append(([""] if client == "REQ" else rng.choice([envelope, []])) + frames())
    return requests, replies


def program(
    world: World, library: str, kind: str, binds: bool, address: str, messages: Messages, **options: object
) -> subprocess.Popen[bytes]:
    plan = world.folder / f"{len(world.processes)}.json"
    fields = {"library": library, "type": kind, "binds": binds, "messages": messages, "options": options}
    plan.write_text(json.dumps({**fields, "address": f"tcp://{address}"}))
    if library != "zeromq.js":
        return world.start(sys.executable, str(HERE / "frames.py"), str(plan))
    (world.folder / "frames.mjs").write_text((HERE / "frames.mjs").read_text())
    return world.start("node", "frames.mjs", str(plan))


def seen_by(*programs: subprocess.Popen[bytes]) -> list[Messages]:
    def expire(*_: object) -> None:
        raise TimeoutError

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(DEADLINE)
    seen = [json.loads(it.stdout.readline()) for it in programs if it.stdout]
    signal.alarm(0)
    return seen


def directly(world: World, library: str, client: str, server: str) -> list[Messages]:
    address, (requests, replies) = free_address(), conversation(library, client, server)
    serving = program(world, "zmq", server, True, address, replies)
    return seen_by(serving, program(world, "zmq", client, False, address, requests))


def bridge(subject: str, kind: str, binds: bool, address: str) -> str:
    return f"--zmq-connect={subject}={kind}@{address}" if binds else f"--zmq-bind={subject}={address}"


@pytest.mark.parametrize("library", ["zmq", "pyomq", "zeromq.js"])
@pytest.mark.parametrize("server_binds", [True, False])
@pytest.mark.parametrize(("client", "server"), PAIRS)
def test_programs_see_the_frames_of_a_direct_connection(
    world: World, library: str, client: str, server: str, server_binds: bool
) -> None:
    if (library, client, server_binds) == ("pyomq", "REQ", False):
        pytest.skip("while it waits for a peer, it repeats its delimiter, also on a direct connection")
    front, back, (requests, replies) = free_address(), free_address(), conversation(library, client, server)
    first = world.node(bridge("hello", client, not server_binds, front))
    calling = program(world, library, client, not server_binds, front, requests)
    world.node(f"--peer={first.address}", bridge("hello", server, server_binds, back))
    serving = program(world, library, server, server_binds, back, replies)
    assert seen_by(serving, calling) == directly(world, library, client, server)


def key_pair(world: World, name: str) -> tuple[str, str]:
    world.zmesh("key", "new", f"{name}.key")
    lines = (world.folder / f"{name}.key").read_text().splitlines()
    keys = dict(line.split() for line in lines if not line.startswith("#"))
    return keys["public"], keys["secret"]


def as_z85(key: str) -> str:
    return z85.encode(bytes.fromhex(key)).decode()


@pytest.mark.parametrize("library", ["zmq", "pyomq", "zeromq.js"])
@pytest.mark.parametrize(("client", "server"), [PAIRS[0], PAIRS[3], PAIRS[4]])
def test_programs_with_curve_see_them_too(world: World, library: str, client: str, server: str) -> None:
    (own, _), (public, secret) = key_pair(world, "node"), key_pair(world, "program")
    world.zmesh("key", "allow", "program", public, "--allow-list=node.allow")
    front, back, (requests, replies) = free_address(), free_address(), conversation(library, client, server)
    bridges = bridge("hello", client, False, front), bridge("hello", server, True, f"{back}#{public}")
    world.node("--key-file=node.key", "--allow-list=node.allow", *bridges)
    keys = {"curve_publickey": as_z85(public), "curve_secretkey": as_z85(secret)}
    program(world, "zmq", client, False, front, [["", "ff"]])  # It has no key, and so is never heard.
    serving = program(world, library, server, True, back, replies, curve_server=1, **keys)
    calling = program(world, library, client, False, front, requests, curve_serverkey=as_z85(own), **keys)
    assert seen_by(serving, calling) == directly(world, library, client, server)


def plain(world: World, kind: int, address: str, binds: bool = False, **options: int) -> zmq.Socket[bytes]:
    made = world.context.socket(kind)
    world.sockets.append(made)
    for name, value in {"rcvtimeo": DEADLINE * 1000, **options}.items():
        setattr(made, name, value)
    (made.bind if binds else made.connect)(f"tcp://{address}")
    return made


def test_guide_runs_and_its_client_survives_a_server(world: World) -> None:
    guide = (HERE / "../../../docs/guide/zeromq-bridges.md").read_text()
    front, backs = free_address(), [free_address(), free_address()]

    def run(name: str, address: str) -> subprocess.Popen[bytes]:
        (text,) = re.findall(rf"```python\n(# {name}\n.*?)```", guide, re.DOTALL)
        return world.start(sys.executable, "-c", re.sub(r"127.0.0.1:555\d", address, text))

    first = world.node(bridge("hello", "req", False, front))
    nodes = [world.node(f"--peer={first.address}", bridge("hello", "rep", True, it)) for it in backs]
    for node, back in zip(nodes, backs):
        client = run("hello_client.py", front)
        server = run("hello_server.py", back)
        assert client.communicate(timeout=DEADLINE)[0] == b"b'World'\n"
        server.kill()
        node.process.terminate()
        node.process.wait()


def test_late_reply_goes_to_nobody_else(world: World) -> None:
    address = free_address()
    node: Node = world.node(bridge("slow", "rep", False, address))
    server, client = plain(world, zmq.REP, address), node.socket(zmq.REQ)
    while not server.poll(0):
        assert ask(client, b"slow", b"first", b"200ms")[0] == b"ERROR"
    assert server.recv() == b"first"
    client.send_multipart([b"slow", b"second", b"30s"])
    server.send(b"late")
    while server.recv() == b"first":
        server.send(b"late")
    server.send_multipart([b"in", b"time"])
    assert client.recv_multipart() == [b"OK", b"in", b"time"]


WORKER = """
import sys, zmq
tasks, results = (zmq.Context.instance().socket(kind) for kind in (zmq.PULL, zmq.PUSH))
tasks.hwm = results.hwm = 10
tasks.connect(sys.argv[1]), results.connect(sys.argv[2])
while True:
    results.send_multipart([*tasks.recv_multipart(), sys.argv[3].encode()])
"""


def test_pipeline_blocks_and_loses_nothing_while_its_sink_pauses(world: World) -> None:
    source, sink_address, tasks, results = (free_address() for _ in range(4))
    first = world.node(bridge("tasks", "push", True, source), bridge("results", "pull", True, sink_address))
    bound = bridge("tasks", "pull", False, tasks), bridge("results", "push", False, results)
    world.node(f"--peer={first.address}", *bound)
    for name in "abc":
        world.start(sys.executable, "-c", WORKER, f"tcp://{tasks}", f"tcp://{results}", name)
    sink = plain(world, zmq.PULL, sink_address, binds=True, hwm=10)
    ventilator = plain(world, zmq.PUSH, source, binds=True, hwm=10)
    assert ventilator.poll(DEADLINE * 1000, zmq.POLLOUT)
    sent = 0
    while ventilator.poll(5_000, zmq.POLLOUT):
        ventilator.send_multipart([b"%d" % sent, bytes(50_000)])
        sent += 1
        assert sent < 20_000, "nothing holds the ventilator back"
    time.sleep(65)  # Longer than any timeout of a port.
    received = [sink.recv_multipart() for _ in range(sent)]
    assert sorted(int(it[0]) for it in received) == list(range(sent))
    assert {it[2] for it in received} == {b"a", b"b", b"c"}


@pytest.mark.parametrize("count", [1, 50, 1_000])
def test_requests_of_a_client_that_closes_arrive(world: World, count: int) -> None:
    front, back = free_address(), free_address()
    server = plain(world, zmq.ROUTER, back, binds=True)
    world.node(bridge("last", "dealer", False, front), bridge("last", "router", True, back))
    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.connect(f"tcp://{front}")
        for number in range(count):
            client.send(b"%d" % number)
    for number in range(count):
        peer, message = server.recv_multipart()
        assert message == b"%d" % number
        server.send_multipart([peer, b"thanks"])


def test_second_reply_of_a_router_reaches_no_other_client(world: World) -> None:
    front, back = free_address(), free_address()
    server = plain(world, zmq.ROUTER, back, binds=True)
    world.node(bridge("chat", "req", False, front), bridge("chat", "router", True, back))
    earlier: list[bytes] = []
    for _ in range(40):
        client = plain(world, zmq.REQ, front)
        client.send(b"hello")
        peer = server.recv_multipart()[0]
        for other in earlier:
            server.send_multipart([other, b"", b"for another"])
        server.send_multipart([peer, b"", b"yours"])
        assert client.recv() == b"yours"
        earlier.append(peer)


def test_node_that_stops_passes_on_what_was_pushed(world: World) -> None:
    front, back = free_address(), free_address()
    sink = plain(world, zmq.PULL, back, binds=True)
    node = world.node(bridge("tasks", "push", False, front), bridge("tasks", "pull", True, back))
    with zmq.Context() as context, context.socket(zmq.PUSH) as source:
        source.connect(f"tcp://{front}")
        for number in range(500):
            source.send(b"%d" % number)
    received = [sink.recv()]
    node.process.terminate()
    received += [sink.recv() for _ in range(499)]
    assert received == [b"%d" % number for number in range(500)]
