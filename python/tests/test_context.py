"""What a handler passes on to its tasks, and what it does not pass on to other requests."""

from __future__ import annotations

import asyncio
import queue
from contextvars import ContextVar
from typing import Any

import pytest

import zmesh
import zmesh.aio

ANY_PORT = "tcp://127.0.0.1:0"
TRACE = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}

tenant: ContextVar[Any] = ContextVar("tenant", default=None)


def swap(sender: object, value: object) -> object:
    before = tenant.get()
    tenant.set(value)
    return before


@pytest.mark.parametrize(
    ("is_spawned", "own", "default", "expected"),
    [
        (False, 900, 700, 100),
        (True, 900, 700, 900),
        (True, None, 700, 700),
        (True, None, 5, 100),
        (True, 50, 700, 50),
    ],
)
def test_deadline_does_not_shorten_the_timeout_of_a_spawned_task(
    is_spawned: bool, own: float | None, default: float, expected: float
) -> None:
    async def main() -> Any:
        async with zmesh.aio.Node(bind=ANY_PORT, timeout=default) as node:
            node.serve("inner")(lambda sender, value: [sender.time_left, dict(sender.headers)])

            @node.serve("outer")
            async def outer(sender: zmesh.Peer, value: None) -> Any:
                call = node.call("inner", timeout=own)
                return await (asyncio.create_task(call) if is_spawned else call)

            return await node.call("outer", headers=TRACE, timeout=100)

    left, headers = asyncio.run(main())
    assert expected - 40 < left <= expected and headers == TRACE


def test_variable_of_a_handler_reaches_no_other_request() -> None:
    async def main() -> list[object]:
        async with zmesh.aio.Node(bind=ANY_PORT, timeout=30) as node:
            node.serve("swap")(swap)
            return [await node.call("swap", name) for name in "ab"]

    assert asyncio.run(main()) == [None, None]
    with zmesh.Node(bind=ANY_PORT, timeout=30, workers=1) as node:
        node.serve("swap")(swap)
        assert [node.call("swap", name) for name in "ab"] == [None, None]


def test_variable_of_a_job_reaches_no_other_job(node: zmesh.Node) -> None:
    seen: queue.SimpleQueue[object] = queue.SimpleQueue()
    node.log.append_batch(node.id, ["a", "b"])
    with node.log.worker(node.id, "g", lambda job: seen.put(swap(None, job.record.text))):
        assert [seen.get(timeout=30), seen.get(timeout=30)] == [None, None]
