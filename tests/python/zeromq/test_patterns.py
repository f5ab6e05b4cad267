"""The classic ZeroMQ patterns, with a node in the place of the broker."""

from __future__ import annotations

import json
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
