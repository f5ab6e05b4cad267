"""The classic ZeroMQ patterns, with a node in the place of the broker."""

from __future__ import annotations

import json
import random
import signal
import threading

import zmq
from conftest import Node, World, ask, until


def test_client_that_retries_survives_the_loss_of_a_node(world: World, node: Node) -> None:
    other = world.node(f"--peer={node.address}")
    other.run("worker.py")
    node.until_served(b"math.sum", b"[]")
    client = node.socket(zmq.REQ, req_relaxed=1, req_correlate=1, immediate=1)
    client.connect(other.endpoint)
    for number in range(20):
        if number == 10:
            node.process.kill()

        def is_answered(number: int = number) -> bool:
            client.send_multipart([b"math.sum", b"[%d]" % number])
            return bool(client.poll(1000))

        until(is_answered)
        assert client.recv_multipart() == [b"OK", b"%d" % number]


def test_sockets_resume_after_their_node_restarts(world: World, node: Node) -> None:
    node.run("worker.py")
    subscriber, publisher = node.socket(zmq.SUB, subscribe=b"news"), node.socket(zmq.PUB)
    node.until_served(b"math.sum", b"[]")
    node.process.terminate()
    assert node.process.wait() == 0
    world.node(zmq_address=node.endpoint).until_served(b"math.sum", b"[]")
    until(lambda: publisher.send_multipart([b"news.today", b"1"]) or subscriber.poll(50))
    assert subscriber.recv_multipart() == [b"news.today", b"1"]


def test_frozen_worker_leaves_the_pool_and_returns(node: Node) -> None:
    worker, client = node.run("worker.py"), node.socket(zmq.REQ)
    node.until_served(b"math.sum", b"[]")
    worker.send_signal(signal.SIGSTOP)
    until(lambda: json.loads(ask(client, b"math.sum", b"[]", b"200ms")[1])["code"] == "NO_HANDLER")
    worker.send_signal(signal.SIGCONT)
    node.until_served(b"math.sum", b"[]")


def test_proxy_with_threads_behind_it_is_a_worker(world: World, node: Node) -> None:
    context = zmq.Context()

    def work() -> None:
        with context.socket(zmq.REP) as socket:
            socket.connect("inproc://threads")
            while True:
                subject, payload = socket.recv_multipart()
                socket.send(b"text.upper concurrency=2" if subject == b"zmesh.subjects" else payload.upper())

    def forward() -> None:
        with context.socket(zmq.ROUTER) as front, context.socket(zmq.DEALER) as back:
            front.connect(node.endpoint)
            back.bind("inproc://threads")
            zmq.proxy(front, back)

    for target in (forward, work, work):
        threading.Thread(target=target, daemon=True).start()
    node.until_served(b"text.upper", b"")
    assert ask(node.socket(zmq.REQ), b"text.upper", b"abc") == [b"OK", b"ABC"]


def test_pipeline_spreads_tasks_over_two_languages_and_collects_every_result(
    world: World, node: Node
) -> None:
    other = world.node(f"--peer={node.address}")
    node.run("worker.py")
    other.run("worker.mjs")
    sink, ventilator = other.socket(zmq.SUB, subscribe=b"results."), node.socket(zmq.DEALER)
    results, probe = node.socket(zmq.PUSH), node.socket(zmq.REQ)
    node.until_served(b"math.sum", b"[]")
    until(lambda: ask(probe, b"zmesh.publish", b"results.start") == [b"OK", b"1"])
    assert sink.recv_multipart() == [b"results.start", b""]
    for task in range(500):
        ventilator.send_multipart([b"%d" % task, b"", b"math.sum", b"[%d, 1]" % task, b"60s"])
    for _ in range(500):
        task_id, _, status, result = ventilator.recv_multipart()
        assert status == b"OK", result
        results.send_multipart([b"results." + task_id, result])
    collected = {tuple(sink.recv_multipart()) for _ in range(500)}
    assert collected == {(b"results.%d" % task, b"%d" % (task + 1)) for task in range(500)}


def test_extended_sockets_publish_and_subscribe(node: Node) -> None:
    publisher, subscriber = node.socket(zmq.XPUB), node.socket(zmq.XSUB)
    assert publisher.recv() == b"\x01"
    subscriber.send(b"\x01a.b")
    until(lambda: publisher.send_multipart([b"a.bc", b"1"]) or subscriber.poll(50))
    assert subscriber.recv_multipart() == [b"a.bc", b"1"]


def test_javascript_uses_every_pattern(world: World) -> None:
    node = world.node("--id=a", "--data-dir=data")
    node.run("worker.py")
    node.until_served(b"math.sum", b"[]")
    assert node.output("patterns.mjs") == "done"


def test_subscribers_get_what_a_libzmq_proxy_delivers(world: World, node: Node) -> None:
    rng, other = random.Random(1), world.node(f"--peer={node.address}")
    pieces = [b"a", b"b", b".", b" ", b"_", b"*", b">", b"%", b"%2E", b"\0", b"\1", b"\xff", "é".encode()]

    def frame(most: int) -> bytes:
        return b"".join(rng.choices(pieces, k=rng.randint(0, most)))

    def message() -> list[bytes]:
        repeats, more = rng.choice([1] * 20 + [130, 3000]), rng.choice([0, 1, 3] * 20 + [5000])
        return [frame(4) * repeats, *(frame(2) for _ in range(more))]

    messages = [message() for _ in range(400)]
    prefixes = [[b""], *([frame(2) or b"a." for _ in range(3)] for _ in range(8))]

    def socket(kind: int) -> zmq.Socket[bytes]:
        world.sockets.append(made := world.context.socket(kind))
        made.hwm, made.rcvtimeo = 0, 60_000
        return made

    def deliveries(inlet: str, outlet: str) -> list[list[list[bytes]]]:
        publisher, subscribers = socket(zmq.PUB), [socket(zmq.SUB) for _ in prefixes]
        publisher.connect(inlet)
        for subscriber, wanted in zip(subscribers, prefixes):
            subscriber.connect(outlet)
            for prefix in [*wanted, b"~"]:
                subscriber.subscribe(prefix)
                # A copy of each prefix proves that it is in effect.
                until(lambda it=subscriber, prefix=prefix: echoes(publisher, it, prefix))
        for frames in [[b"~begin"], *messages, [b"~end"]]:
            publisher.send_multipart(frames)
        received = [list(iter(it.recv_multipart, [b"~end"])) for it in subscribers]
        return [it[it.index([b"~begin"]) + 1 :] for it in received]

    def echoes(publisher: zmq.Socket[bytes], subscriber: zmq.Socket[bytes], prefix: bytes) -> bool:
        publisher.send(prefix)
        while subscriber.poll(20):
            if subscriber.recv() == prefix:
                return True
        return False

    ends, stop = [socket(zmq.XSUB), socket(zmq.XPUB), socket(zmq.PAIR)], socket(zmq.PAIR)
    for end, name in zip(ends, ["in", "out", "stop"]):
        end.bind(f"inproc://{name}")
    stop.connect("inproc://stop")
    proxy = threading.Thread(target=zmq.proxy_steerable, args=(ends[0], ends[1], None, ends[2]))
    proxy.start()
    try:
        expected = deliveries("inproc://in", "inproc://out")
    finally:
        stop.send(b"TERMINATE")
        proxy.join()
    assert expected[0] == messages
    assert deliveries(node.endpoint, other.endpoint) == expected
