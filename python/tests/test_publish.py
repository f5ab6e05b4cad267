"""Publish and subscribe, between Python nodes and with nodes of the binary."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest
from conftest import BINARY, Cluster, wait_until

import zmesh
import zmesh.aio


@pytest.fixture
def shop() -> Iterator[zmesh.Node]:
    with zmesh.Node("shop", bind="tcp://127.0.0.1:0", timeout=30) as node:
        node.on_request("ping")(lambda sender, value: None)
        yield node


@pytest.fixture
def office(shop: zmesh.Node) -> Iterator[zmesh.Node]:
    with zmesh.Node("office", connect=shop.address, timeout=30) as node:
        node.wait_for("shop")
        yield node


def test_messages_reach_matching_subscribers(shop: zmesh.Node, office: zmesh.Node) -> None:
    assert shop.publish("orders.eu.created", 0) == 0
    with office.subscribe("orders.*.created", timeout=30) as orders, shop.subscribe("orders.>") as own:
        assert shop.publish("orders.eu.paid", 1) == 0
        assert shop.publish("orders.eu.created", {"id": 2}, headers={"tenant": "a"}) == 1
        assert next(orders) == zmesh.Publication("orders.eu.created", {"id": 2}, "shop", {"tenant": "a"}, 0)
        assert office.publish("orders.eu.created", 3) == 1
        assert next(own).sender == "office"
    assert list(orders) == []
    with shop.subscribe("mine", echo=True, timeout=30) as mine:
        assert shop.publish("mine", 4) == 1
        assert next(mine).payload == 4


def test_queue_groups_share_a_subject(shop: zmesh.Node, office: zmesh.Node) -> None:
    members = [office.subscribe("jobs", group="workers", timeout=30) for _ in range(2)]
    assert [shop.publish("jobs", job) for job in range(4)] == [1] * 4
    assert sorted([next(member).payload, next(member).payload] for member in members) == [[0, 2], [1, 3]]


def test_queue_group_prefers_the_publishers_zone() -> None:
    with (
        zmesh.Node("shop", bind="tcp://127.0.0.1:0", labels={"zone": "a"}, timeout=30) as shop,
        zmesh.Node("far", connect=shop.address, labels={"zone": "b"}, timeout=30) as far,
    ):
        far.wait_for("shop")
        with far.subscribe("jobs", group="workers"):
            near = shop.subscribe("jobs", group="workers", echo=True, timeout=30)
            assert [shop.publish("jobs", job) for job in range(4)] == [1] * 4
            assert [next(near).payload for _ in range(4)] == [0, 1, 2, 3]


def test_slow_subscriber_policies_apply(shop: zmesh.Node, office: zmesh.Node) -> None:
    newest = office.subscribe("n.*", limit=2, timeout=0)
    latest = office.subscribe("n.*", on_slow="keep_latest", timeout=0)
    failing = office.subscribe("n.*", on_slow="fail", limit=2, timeout=0)
    stalled = office.subscribe("n.*", on_slow="block", wait=0.05, limit=2, timeout=0)
    for value in range(6):
        shop.publish(f"n.{value % 2}", value)
    office.request("shop", "ping")  # The reply arrives after the published messages.
    assert [(it.payload, it.missed) for it in newest] == [(4, 4), (5, 0)]
    assert [(it.payload, it.missed) for it in latest] == [(4, 2), (5, 2)]
    with pytest.raises(zmesh.Gone, match="3 messages were queued"):
        list(failing)
    assert [it.payload for it in stalled] == [0, 1]
    assert (newest.missed, shop.counters()["publications_dropped"]) == (4, 4)


@pytest.mark.parametrize("bind", [None, "tcp://127.0.0.1:0"])
def test_publishers_wait_for_blocking_subscribers(
    cluster: Cluster, node: zmesh.Node, bind: str | None
) -> None:
    with cluster.node(bind=bind, timeout=30) as source:
        for name in ["n1", "n2", "n3", source.id]:
            node.wait_for(name, timeout=30)
        numbers = node.subscribe("numbers", on_slow="block", wait=30, limit=3, timeout=30)
        sending = threading.Thread(target=lambda: [source.publish("numbers", it) for it in range(200)])
        sending.start()
        assert [next(numbers).payload for _ in range(200)] == list(range(200))
        sending.join()


def test_frozen_peer_fails_no_publication(shop: zmesh.Node) -> None:
    script = (
        f"import zmesh; node = zmesh.Node('a', bind='tcp://127.0.0.1:0', connect='{shop.address}'); input()"
    )
    with (
        subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE) as frozen,
        zmesh.Node("office", connect=shop.address, timeout=5) as office,
    ):
        try:
            wait_until(lambda: sum("_publish" in it.labels for it in office.peers()) == 2)
            orders = shop.subscribe("orders", timeout=30)
            frozen.send_signal(signal.SIGSTOP)
            os.waitpid(frozen.pid, os.WUNTRACED)  # Its other threads run until the signal is delivered.
            assert (office.publish("orders", 1), next(orders).payload) == (1, 1)
        finally:
            frozen.kill()


def test_messages_are_exchanged_with_the_binary(shop: zmesh.Node) -> None:
    there = ["--connect", shop.address, "--json"]
    with shop.subscribe("from.>", timeout=30) as heard:
        subprocess.run([BINARY, "publish", "from.rust", "[1]", "--message-pack", *there], check=True)
        assert next(heard).payload == [1]
    with subprocess.Popen(
        [BINARY, "subscribe", "to.*", "--count", "1", *there], stdout=subprocess.PIPE
    ) as other:
        try:
            deadline = time.monotonic() + 30
            while not shop.publish("to.rust", {"a": 1}) and time.monotonic() < deadline:
                time.sleep(0.01)
            assert json.loads(other.communicate(timeout=30)[0])["value"] == {"a": 1}
        finally:
            other.kill()


def test_with_asyncio(shop: zmesh.Node) -> None:
    async def main() -> None:
        async with zmesh.aio.Node(connect=shop.address) as node:
            await node.wait_for("shop", timeout=30)
            async with node.subscribe("a", echo=True, timeout=30) as messages:
                assert await node.publish("a", 7) == 1
                assert (await messages.__anext__()).payload == 7

    asyncio.run(main())


@pytest.mark.parametrize("pattern", ["", "a.>.b", "a*", "_kv.>", "a" * 300])
def test_invalid_pattern_is_refused(shop: zmesh.Node, pattern: str) -> None:
    with pytest.raises(zmesh.Error, match="INVALID_SUBJECT"):
        shop.subscribe(pattern)


def test_loss_is_reported_without_a_later_message(shop: zmesh.Node, office: zmesh.Node) -> None:
    losses: list[zmesh.Loss] = []
    with office.subscribe(
        "n", on_slow="block", limit=1, wait=0.01, on_loss=losses.append, timeout=1
    ) as numbers:
        assert [shop.publish("n", number) for number in range(3)] == [1, 0, 0]
        assert [it.payload for it in numbers] == [0]
    assert {it.sender for it in losses} == {"shop"}
    assert sum(it.count or 0 for it in losses) == 2


@pytest.mark.parametrize("listen", [False, True])
def test_subscriber_that_pauses_beyond_the_ghost_timeout_misses_nothing(listen: bool) -> None:
    program = """
import signal, sys, zmesh
signal.alarm(120)  # Ends the test's wait for a line that never comes.
node = zmesh.Node(connect=sys.argv[1], listen=sys.argv[2] == "True", preset="low-latency")
for it in node.subscribe("n", on_loss=lambda loss: print("lost", loss.count, flush=True)):
    print(it.payload[0], flush=True)
"""
    with (
        zmesh.Node("relay", bind="tcp://127.0.0.1:0", preset="low-latency") as relay,
        zmesh.Node("shop", connect=relay.address, preset="low-latency") as shop,
    ):
        command = [sys.executable, "-c", program, relay.address, str(listen)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as reader:
            try:
                wait_until(lambda: relay.publish("n", [-1]) and shop.publish("n", [-1]))
                reader.send_signal(signal.SIGSTOP)
                wait_until(lambda: relay.publish("n", [-1]) + shop.publish("n", [-1]) == 0)
                for number in range(100):
                    shop.publish("n", [number, bytes(100_000)])
                reader.send_signal(signal.SIGCONT)
                assert shop.flush(30) == []
                assert relay.flush(30) == []
                shop.publish("n", ["end"])
                assert reader.stdout
                lines = list(itertools.takewhile(lambda it: it != "end\n", reader.stdout))
                # The gap concerns unknown publishers, so it is not ordered with the messages of these two.
                if "lost None\n" not in lines:
                    lines.append(reader.stdout.readline())
            finally:
                reader.kill()
    assert [int(it) for it in lines if it[0].isdigit()] == list(range(100))
    assert {it for it in lines if it.startswith("lost")} == {"lost None\n"}


def test_close_delivers_to_a_relayed_subscriber_that_resumes() -> None:
    """After a pause of seconds, a node renews its routes, so it is unreachable for a moment."""
    program = """
import signal, sys, zmesh
signal.alarm(120)  # Ends the test's wait for a line that never comes.
for it in zmesh.Node(connect=sys.argv[1]).subscribe("n", on_loss=lambda loss: None):
    print(it.payload[0], flush=True)
"""
    with zmesh.Node("relay", bind="tcp://127.0.0.1:0") as relay:
        command = [sys.executable, "-c", program, str(relay.address)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as reader:
            try:
                with zmesh.Node("shop", connect=relay.address) as shop:
                    wait_until(lambda: shop.publish("n", ["first"]))
                    assert shop.flush(30) == []
                    reader.send_signal(signal.SIGSTOP)
                    threading.Timer(3, reader.send_signal, [signal.SIGCONT]).start()
                    for number in range(5_000):
                        shop.publish("n", [number, bytes(1_000)])
                assert reader.stdout
                numbers = (int(it) for it in reader.stdout if it[0].isdigit())
                assert list(itertools.islice(numbers, 5_000)) == list(range(5_000))
            finally:
                reader.kill()


def test_every_message_of_a_burst_is_a_whole_publication(shop: zmesh.Node, office: zmesh.Node) -> None:
    """Messages that have arrived already are built without the constructor."""
    sent = [(f"news.{it // 7 % 2}", it, {"n": str(it)} if it % 50 == 0 else {}) for it in range(2_000)]
    with office.subscribe("news.*", timeout=30) as news:
        for subject, number, headers in sent:
            shop.publish(subject, number, headers=headers)
        received = [next(news) for _ in sent]
    assert received == [zmesh.Publication(it, number, "shop", headers, 0) for it, number, headers in sent]
    assert len({id(it.headers) for it in received}) == len(sent)


def test_end_of_a_burst_is_sent_while_the_event_loop_is_blocked(shop: zmesh.Node) -> None:
    """The messages of a burst collect, and the background thread has to send the last ones unasked."""

    async def publish_and_block(news: zmesh.Subscription) -> list[int]:
        async with zmesh.aio.Node(connect=shop.address, timeout=30) as node:
            await node.request("shop", "ping")
            for number in range(100):
                await node.publish("news", number)
            return [next(news).payload for _ in range(100)]

    with shop.subscribe("news", timeout=30) as news:
        assert asyncio.run(publish_and_block(news)) == list(range(100))


def test_default_subscription_holds_a_burst(shop: zmesh.Node, office: zmesh.Node) -> None:
    with office.subscribe("burst", timeout=30) as burst:
        for number in range(15_000):
            shop.publish("burst", number)
        assert shop.flush() == []
        assert [it.payload for it in itertools.islice(burst, 15_000)] == list(range(15_000))


def test_loss_is_logged_unless_it_is_handled(shop: zmesh.Node, caplog: pytest.LogCaptureFixture) -> None:
    losses: list[zmesh.Loss] = []
    for subject, on_loss in [("handled", losses.append), ("ignored", None)]:
        with shop.subscribe(subject, echo=True, limit=1, on_loss=on_loss) as readings:
            for value in range(3):
                shop.publish(subject, value)
            assert next(readings).missed == 2
    assert losses == [zmesh.Loss("shop", 2)]
    assert "ignored has lost 2 messages" in caplog.text
    assert "to handled" not in caplog.text
