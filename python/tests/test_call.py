"""Calls by subject, streams, inherited deadlines, drain and sites."""

from __future__ import annotations

import asyncio
import functools
import itertools
import queue
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from conftest import wait_until

import zmesh
import zmesh.aio

ANY_PORT = "tcp://127.0.0.1:0"


@pytest.fixture
def shop() -> Iterator[zmesh.Node]:
    with zmesh.Node("shop", bind=ANY_PORT, timeout=30) as node:
        yield node


@pytest.fixture
def web(shop: zmesh.Node) -> Iterator[zmesh.Node]:
    with zmesh.Node("web", connect=shop.address, timeout=30) as node:
        node.wait_for("shop")
        yield node


def failure(call: Any, *arguments: Any, **options: Any) -> zmesh.Error:
    with pytest.raises(zmesh.Error) as caught:
        call(*arguments, **options)
    return caught.value


def test_call_reaches_whoever_serves_the_subject(shop: zmesh.Node, web: zmesh.Node) -> None:
    shop.serve("orders.*")(lambda sender, value: [sender.id, sender.subject, dict(sender.headers), value])
    assert web.call("orders.new", 1, headers={"a": "b"}) == ["web", "orders.new", {"a": "b"}, 1]
    assert shop.call("orders.own") == ["shop", "orders.own", {}, None]
    missing = failure(web.call, "stock.count")
    assert (missing.code, missing.effect) == ("NO_HANDLER", "none")
    shop.on_request("stock.count")(lambda sender, value: 7)
    shop.announced()
    assert web.call("stock.count") == 7
    with pytest.raises(ValueError, match=r"orders\.\*"):
        shop.serve("orders.*")(lambda sender, value: None)


def test_raw_bytes_are_json_unless_bytes_are_asked_for(shop: zmesh.Node, web: zmesh.Node) -> None:
    @shop.serve("bytes")
    def unchanged(sender: zmesh.Peer, data: bytes) -> zmesh.Raw:
        return zmesh.Raw(data)

    shop.serve("value")(lambda sender, value: value)
    shop.on_request("released")(lambda sender, value: repr(value))
    text = zmesh.Raw(b'{"a": 1}')
    assert web.call("value", text) == web.call("bytes", text) == {"a": 1}
    assert web.call("bytes", text, into=bytes) == web.request("shop", "bytes", text) == text
    assert web.call("released", text) == repr(text)
    assert failure(web.call, "value", zmesh.Raw(b"\xff")).effect == "none"
    assert failure(web.call, "bytes", zmesh.Raw(b"\xff")).effect == "unknown"


def test_nested_call_inherits_deadline_and_trace(shop: zmesh.Node, web: zmesh.Node) -> None:
    nested: queue.SimpleQueue[object] = queue.SimpleQueue()
    finish = threading.Event()

    @web.serve("inner")
    def inner(sender: zmesh.Peer, value: None) -> None:
        nested.put(dict(sender.headers))
        finish.wait(60)

    shop.serve("outer")(lambda sender, value: nested.put(failure(shop.call, "inner", timeout=600).code))
    trace = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
    with pytest.raises(zmesh.DeadlineExceeded):
        web.call("outer", headers={**trace, "tenant": "a"}, timeout=2)
    assert [nested.get(timeout=30), nested.get(timeout=30)] == [trace, "REQUEST_TIMEOUT"]
    finish.set()


def test_generator_is_a_stream_that_ends_with_its_error(shop: zmesh.Node, web: zmesh.Node) -> None:
    @shop.serve("count")
    def count(sender: zmesh.Peer, end: int) -> Iterator[int | None]:
        yield from [None, *range(end)]
        if end == 1:
            raise zmesh.HandlerError(0x8001, "too few")

    assert list(web.stream("count", 1000)) == [None, *range(1000)]
    replies = web.stream("count", 1)
    assert [next(replies), next(replies), failure(next, replies).detail] == [None, 0, 0x8001]
    assert failure(next, web.stream("count", "text")).code == "INVALID_PAYLOAD"


def test_closing_a_stream_closes_its_generator(shop: zmesh.Node, web: zmesh.Node) -> None:
    closed = threading.Event()

    @shop.serve("endless")
    def endless(sender: zmesh.Peer, value: None) -> Iterator[bytes]:
        try:
            yield from itertools.repeat(bytes(10_000))
        finally:
            closed.set()

    with web.stream("endless") as replies:
        next(replies)
    assert closed.wait(30) and list(replies) == []


def test_closing_a_stream_cancels_a_waiting_generator() -> None:
    async def main() -> None:
        async with zmesh.aio.Node(bind=ANY_PORT, timeout=30) as node:
            closed = asyncio.Event()

            @node.serve("prices")
            async def prices(sender: zmesh.Peer, value: None) -> AsyncIterator[int]:
                try:
                    yield 1
                    await asyncio.sleep(600)
                finally:
                    closed.set()

            async with node.stream("prices", into=float) as replies:
                assert await replies.__anext__() == 1.0
            await asyncio.wait_for(closed.wait(), 30)

    asyncio.run(main())


def test_async_handlers_run_concurrently_and_every_request_is_answered() -> None:
    async def main() -> None:
        async with zmesh.aio.Node("a", bind=ANY_PORT, timeout=30) as node:
            arrived, everybody = list[int](), asyncio.Event()

            @node.serve("meet")
            async def meet(sender: zmesh.Peer, number: int) -> Any:
                arrived.append(number)
                if len(arrived) == 50:
                    everybody.set()
                await everybody.wait()
                if number == 0:
                    raise asyncio.CancelledError
                return {1: object(), 2: bytes(9 << 20)}.get(number, number)

            replies: list[Any] = await asyncio.gather(
                *(node.call("meet", it) for it in range(50)), return_exceptions=True
            )
            assert [(it.code, it.effect) for it in replies[:3]] == [("HANDLER_ERROR", "unknown")] * 3
            assert replies[3:] == list(range(3, 50))

    asyncio.run(main())


def test_handlers_whose_event_loop_has_ended_refuse_without_effect(web: zmesh.Node, shop: zmesh.Node) -> None:
    async def start() -> zmesh.aio.Node:
        node = zmesh.aio.Node("gone", connect=shop.address, timeout=30)
        node.serve("echo")(lambda sender, value: value)
        await node.wait_for("shop")
        return node

    node = asyncio.run(start())
    assert failure(shop.request, "gone", "echo").code == "SHUTTING_DOWN"
    asyncio.run(node.close())


def test_drain_completes_a_running_request(shop: zmesh.Node, web: zmesh.Node) -> None:
    started, finish = threading.Event(), threading.Event()

    @shop.serve("slow")
    def slow(sender: zmesh.Peer, value: None) -> bool:
        started.set()
        return finish.wait(30)

    events = web.events(timeout=30)
    with ThreadPoolExecutor() as threads:
        reply = threads.submit(lambda: web.call("slow", into=bool))
        assert started.wait(30)
        unfinished = threads.submit(shop.drain, 30)
        while "_draining" not in web.wait_for("shop").labels:
            assert next(events).kind == "labels"
        finish.set()
        assert (reply.result(), unfinished.result()) == (True, 0)
    assert next(it for it in events if it.kind != "labels").kind == "left"


def test_messages_cross_sites(shop: zmesh.Node) -> None:
    office = zmesh.Node("office", bind=ANY_PORT, uplinks=shop.address, timeout=30)
    with office, zmesh.Node("desk", connect=office.address, timeout=30) as desk:
        desk.serve("print")(lambda sender, text: f"{text} of {sender.id}")
        shop.wait_for("desk")
        desk.wait_for("shop")
        assert [peer.id for peer in shop.reachable()] == ["desk"]
        assert shop.call("print", "a page") == "a page of shop"
        with desk.subscribe("news", timeout=30) as news:
            assert shop.publish("news", 1) == 1
            assert next(news).sender == "shop"


def test_unread_streams_need_no_worker_and_are_limited(shop: zmesh.Node, web: zmesh.Node) -> None:
    @shop.serve("feed", concurrency=12)
    def feed(sender: zmesh.Peer, value: None) -> Iterator[bytes]:
        yield from itertools.repeat(bytes(100_000))

    shop.serve("ping")(lambda sender, value: "pong")
    streams = [web.stream("feed", timeout=10) for _ in range(12)]
    assert all(next(replies) for replies in streams)
    assert web.call("ping") == "pong"
    refused = failure(next, web.stream("feed"))
    assert (refused.code, refused.effect) == ("BUSY", "none")


def test_generator_that_reads_a_backlog_is_closed(shop: zmesh.Node, web: zmesh.Node) -> None:
    counts: queue.SimpleQueue[int] = queue.SimpleQueue()

    @shop.serve("follow")
    def follow(sender: zmesh.Peer, value: None) -> Iterator[str]:
        read = []
        try:
            with shop.subscribe("events", echo=True) as events:
                for _ in range(1_000):
                    shop.publish("events", 0)
                yield "ready"
                wait_until(lambda: sender.cancelled)
                for event in events:
                    read.append(event)
        finally:
            counts.put(len(read))

    with web.stream("follow") as replies:
        assert next(replies) == "ready"
    assert counts.get(timeout=30) <= 1


def test_generator_that_waits_for_an_iterator_is_closed(shop: zmesh.Node, web: zmesh.Node) -> None:
    cancelled: queue.SimpleQueue[bool] = queue.SimpleQueue()

    @shop.serve("tail")
    def tail(sender: zmesh.Peer, value: None) -> Iterator[Any]:
        try:
            yield sender.cancelled
            yield from shop.subscribe("quiet")
        finally:
            cancelled.put(sender.cancelled)

    with web.stream("tail") as replies:
        assert next(replies) is False
    assert cancelled.get(timeout=10)


def test_call_that_finds_no_worker_is_refused_without_effect() -> None:
    started, finish = threading.Event(), threading.Event()
    handled: list[int] = []
    with zmesh.Node(bind=ANY_PORT, workers=1) as node:

        @node.on_tick("block")
        def block(sender: zmesh.Peer, value: None) -> None:
            started.set()
            finish.wait(30)

        node.serve("add")(lambda sender, number: handled.append(number))
        node.tick(node.id, "block")
        assert started.wait(30)
        refused = failure(node.call, "add", 1, timeout=2)
        finish.set()
        node.call("add", 2, timeout=30)
    assert (refused.code, refused.effect, handled) == ("BUSY", "none", [2])


def test_handler_sees_its_deadline_and_that_its_caller_left(shop: zmesh.Node, web: zmesh.Node) -> None:
    senders: queue.SimpleQueue[zmesh.Peer] = queue.SimpleQueue()
    finish = threading.Event()

    @shop.serve("slow")
    def slow(sender: zmesh.Peer, value: None) -> None:
        senders.put(sender)
        finish.wait(60)

    with ThreadPoolExecutor() as threads:
        threads.submit(lambda: web.call("slow", timeout=600))
        try:
            sender = senders.get(timeout=30)
            assert not sender.cancelled and 500 < (sender.time_left or 0) <= 600
            web.close()
            wait_until(lambda: sender.cancelled)
        finally:
            finish.set()


def test_callable_object_streams(shop: zmesh.Node, web: zmesh.Node) -> None:
    class Count:
        def __call__(self, sender: zmesh.Peer, end: int) -> Iterator[int]:
            yield from range(end)

    shop.serve("object")(Count())
    shop.serve("partial")(functools.partial(Count()))
    assert list(web.stream("object", 2)) == list(web.stream("partial", 2)) == [0, 1]


def test_declined_call_moves_on_and_a_refused_one_does_not(shop: zmesh.Node) -> None:
    handled = []

    def handler(name: str, sender: zmesh.Peer, wanted: str) -> str:
        handled.append(name)
        if wanted == "forbidden":
            raise zmesh.HandlerError.refused("not for you")
        if wanted != name:
            raise zmesh.HandlerError.declined("not here")
        return name

    with zmesh.Node("other", bind=ANY_PORT) as other:
        for node in (shop, other):
            node.serve("find")(functools.partial(handler, node.id))
        with zmesh.Node(connect=[shop.address, other.address], timeout=30) as web:
            for name in ("shop", "other"):
                web.wait_for(name)
            assert [web.call("find", name) for name in ["shop", "other"] * 2] == ["shop", "other"] * 2
            assert failure(web.call, "find", "nobody").code == "NO_HANDLER"
            handled.clear()
            refused = failure(web.call, "find", "forbidden")
    assert (refused.code, refused.effect, len(handled)) == ("REFUSED", "none", 1)
    assert "not for you" in str(refused)
