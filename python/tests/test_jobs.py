"""Typed jobs, results, time limits and periodic jobs."""

from __future__ import annotations

import asyncio
import datetime
import json
import os
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
from conftest import Cluster
from opentelemetry import trace
from test_tracing import tracer

import zmesh
import zmesh.aio
from zmesh import txn

ONCE = zmesh.GroupOptions(tries_max=1)


@dataclass
class Scan:
    pages: dict[int, bytes]
    day: datetime.date


def test_job_and_result_keep_their_types(node: zmesh.Node) -> None:
    def echo(job: zmesh.Delivery, scan: Scan) -> Scan:
        return scan

    with node.log.worker("typed", "g", echo):
        for pages in ({}, {1: b"\xff"}):
            scan = Scan(pages, datetime.date(2027, 1, 2))
            first, again = (node.queue("typed").enqueue(scan, idempotency_key=len(pages)) for _ in "12")
            assert (first.id, node.queue("typed").job(again.id).result(into=Scan)) == (again.id, scan)
    assert json.loads(node.log.read("typed")[0].text) == {"pages": {}, "day": "2027-01-02"}


def test_result_commits_with_the_transaction_of_the_handler(node: zmesh.Node) -> None:
    def pay(job: zmesh.Delivery, is_atomic: bool) -> object:
        ack = txn.ack(job, result="within") if is_atomic else txn.ack(job)
        results.append(node.kv.transact([ack, txn.add("paid")]).results)
        return "after"

    results: list[object] = []
    with node.log.worker("paying", "g", pay):
        assert [node.queue("paying").enqueue(it).result(30) for it in (True, False)] == ["within", "after"]
    assert results == [[None, 1], [None, 2]]


def test_failed_and_interrupted_handlers_leave_their_errors(node: zmesh.Node) -> None:
    has_stopped = threading.Event()
    delays = [0.1]

    def act(job: zmesh.Delivery, action: str) -> object:
        try:
            while action == "spin":
                time.sleep(0.01)
        except zmesh.TimeLimitExceeded:
            has_stopped.set()
            raise
        if action == "work" and delays:
            return job.postpone(delays.pop())
        return {"work": job.tries}[action]

    node.log.create_group("acts", "g", ONCE)
    with node.log.worker("acts", "g", act, time_limit=2):
        for action, error in [("spin", "time limit"), ("fail", "KeyError: 'fail'")]:
            with pytest.raises(zmesh.Error, match=error):
                node.queue("acts").enqueue(action).result(30)
        assert node.queue("acts").enqueue("work").result(30) == 1
    assert has_stopped.is_set()
    assert [it.consumer for it in node.log.dead_records("acts", "g")] == [node.id] * 2


def test_time_limit_cancels_a_task(cluster: Cluster) -> None:
    async def main() -> None:
        cancelled = asyncio.Event()

        async def hang(job: zmesh.aio.Delivery) -> None:
            try:
                await asyncio.sleep(600)
            finally:
                cancelled.set()

        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name, timeout=30) as node:
            await node.log.create_group("tasks", "g", ONCE)
            async with node.log.worker("tasks", "g", hang, time_limit=1):
                with pytest.raises(zmesh.Error, match="time limit"):
                    await (await node.queue("tasks").enqueue()).result(30)
                await asyncio.wait_for(cancelled.wait(), 30)

    asyncio.run(main())


def test_periodic_job_is_declared_once(node: zmesh.Node) -> None:
    every = datetime.timedelta(seconds=0.2)
    assert [node.queue("ticks").periodic("tick", [1], every=every) for _ in "12"] == [True, False]
    record = next(node.log.tail("ticks"))
    assert (record.text, record.headers["zmesh-periodic"]) == ("[1]", "tick")
    with pytest.raises(zmesh.Error, match=r"field 2 \(hour\)"):
        node.queue("ticks").periodic("tick", cron="0 25 * * *")
    assert [(it.name, it.every) for it in node.log.periodic_jobs("ticks")] == [("tick", 0.2)]
    assert node.log.delete_periodic("ticks", "tick")


def test_one_trace_follows_a_request_through_a_call_and_its_job(node: zmesh.Node) -> None:
    def trace_id(*_: object) -> str:
        return hex(trace.get_current_span().get_span_context().trace_id)

    node.serve("order")(lambda sender, payload: node.queue("traced").enqueue().id)
    with node.log.worker("traced", "g", trace_id), tracer.start_as_current_span("web"):
        assert node.queue("traced").job(node.call("order")).result(30) == trace_id()


def test_example_runs(cluster: Cluster) -> None:
    env = {**os.environ, "ZMESH_CONNECT": ",".join(cluster.addresses), "ZMESH_CLUSTER": cluster.name}
    command = [sys.executable, str(Path(__file__).parents[2] / "examples" / "reports.py")]
    assert subprocess.check_output(command, env=env, timeout=90) == b"report for May, attempt 2\n"
