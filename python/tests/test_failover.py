"""The leader is killed during writes: every acknowledged write is applied exactly once."""

from __future__ import annotations

import asyncio
import threading
import time

from conftest import Cluster

import zmesh
import zmesh.aio

WRITERS = 4


def test_acknowledged_writes_are_applied_once_across_failover(own_cluster: Cluster) -> None:
    """A counter and the log offsets reveal lost and duplicated writes."""
    stop = threading.Event()
    added, appended, unknown = [0] * WRITERS, [dict[int, str]() for _ in range(WRITERS)], []

    def write(writer: int, node: zmesh.Node) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            try:
                node.store.add("counter", timeout=20)
                added[writer] += 1
                value = f"{writer}-{number}"
                appended[writer][node.log.append("records", value, timeout=20)] = value
            except zmesh.Error as error:
                unknown.append(error)

    with own_cluster.node() as node:
        writers = [threading.Thread(target=write, args=(writer, node)) for writer in range(WRITERS)]
        for writer in writers:
            writer.start()
        _wait_until(lambda: min(added) > 20)
        for _ in range(2):
            own_cluster.kill_leader()
            target = max(added) + 20
            _wait_until(lambda target=target: min(added) > target)
            own_cluster.start()
        stop.set()
        for writer in writers:
            writer.join()

        assert not unknown, "with 20 s for each write no outcome is unknown"
        assert int(node.store.get("counter") or b"") == sum(added)
        kept = {record.offset: record.text for record in node.log.tail("records", timeout=1)}
        assert kept == {offset: value for one in appended for offset, value in one.items()}


def test_watch_misses_nothing_across_failover(own_cluster: Cluster) -> None:
    """With asyncio, a watch and a tail resume on other members."""

    async def scenario() -> None:
        async with zmesh.aio.Node(connect=own_cluster.addresses, mesh=own_cluster.name, timeout=20) as node:
            async with node.store.watch("k/") as changes:
                revisions = []
                for number in range(60):
                    if number == 20:
                        await asyncio.to_thread(own_cluster.kill_leader)
                    revisions.append(await node.store.set(f"k/{number % 7}", str(number)))
                    await node.log.append("tailed", str(number))
                seen = [await changes.__anext__() for _ in revisions]
                assert [change.revision for change in seen] == revisions
                assert [change.value for change in seen] == [str(number).encode() for number in range(60)]
            tail = node.log.tail("tailed", timeout=1)
            assert [record.text async for record in tail] == [str(number) for number in range(60)]

    asyncio.run(scenario())


def _wait_until(condition: object, timeout: float = 30) -> None:
    assert callable(condition)
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "the writers make no progress"
        time.sleep(0.01)
