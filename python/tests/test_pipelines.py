"""Batches, limits, chosen ids, hooks, and jobs in transactions."""

from __future__ import annotations

import asyncio
import collections
import functools
import threading
import time
import uuid
from dataclasses import dataclass
from typing import Any, Callable, Optional

import pytest
from conftest import Cluster, wait_until

import zmesh
import zmesh.aio
from zmesh import txn


@dataclass
class Page:
    number: int
    text: str = ""


def test_handler_fans_out_once_and_the_join_learns_results_and_failures(node: zmesh.Node) -> None:
    mourned: list[tuple[str, str, Page]] = []

    @zmesh.handler("split")
    def split(job: zmesh.Delivery, count: int) -> None:
        fan_out = txn.fan_out("render", map(Page, range(count)), then=("join", "report"), key="ada")
        steps = [fan_out, txn.ack(job, result=fan_out.id)]
        assert job.node.kv.transact(steps).results[0] == fan_out.id
        assert job.node.kv.transact(steps).was_processed

    def give_up(job: zmesh.Delivery, page: Page) -> None:
        assert job.dead
        mourned.append((job.dead.id, job.dead.error, page))

    @zmesh.handler("render", fatal=ValueError, on_dead=give_up, key_concurrency=2)
    def render(job: zmesh.Delivery, page: Page) -> Page:
        if page.number == 1:
            raise ValueError("no\nink")
        return Page(page.number, "text")

    @zmesh.handler("join")
    def join(job: zmesh.Delivery, name: str) -> list[object]:
        return [name, *(page.result.text if page.result else page.state for page in job.batch(into=Page))]

    with node.worker(split, render, join, concurrency=4):
        joined = node.queue("join").job(node.queue("split").enqueue(3).result(30))
        assert joined.result(30) == ["report", "text", "dead", "text"]
        wait_until(lambda: bool(mourned))
    assert joined.progress() == zmesh.BatchProgress(3, 0, 0, 0, done=2, dead=1, cancelled=0)
    dead = joined.batch()[1]
    assert dead.error and dead.error.startswith("ValueError: no\nink")
    assert mourned == [(dead.id, dead.error.replace("\n", " "), Page(1))]


def test_limits_hold_across_workers_and_cost_no_attempt(node: zmesh.Node) -> None:
    lock, running = threading.Lock(), collections.Counter[Optional[str]]()

    @zmesh.handler("limited", key_concurrency=2, rate=zmesh.Rate(1_000, per=60))
    def count(job: zmesh.Delivery) -> list[int]:
        with lock:
            running[job.record.key] += 1
            most = running[job.record.key]
        time.sleep(0.03)
        with lock:
            running[job.record.key] -= 1
        return [most, job.tries]

    with node.worker(count, concurrency=4), node.worker(count, concurrency=4):
        jobs = [job for key in "ab" for job in node.queue("limited").enqueue_many([None] * 12, key=key)]
        most, tries = map(max, zip(*(job.result(30) for job in jobs)))
    assert most <= 2 and tries == 1


def test_chosen_id_is_unique_until_its_job_has_finished(node: zmesh.Node) -> None:
    queue, echo = node.queue("unique"), zmesh.handler("unique")(lambda job, text: [job.id, text])
    for id in (17, uuid.uuid4(), uuid.uuid4().hex, "a/b é"):
        first, second = (queue.enqueue(it, id=id) for it in ("first", "second"))
        assert (first.id, first.is_duplicate, second.is_duplicate) == (str(id), False, True)
        with node.worker(echo):
            assert queue.job(str(id)).result(30) == [str(id), "first"]
            assert queue.enqueue("third", id=id).result(30) == [str(id), "third"]
    for id in ("", " padded", "x" * 201, queue.enqueue().id):
        with pytest.raises(zmesh.Error, match="id"):
            queue.enqueue(id=id)


def test_id_that_is_first_read_after_the_commit_is_refused(node: zmesh.Node) -> None:
    early, late = txn.enqueue("named", 1), txn.enqueue("named", 2)
    known = early.id
    assert node.kv.transact([early, late]).results[0] == known == early.id
    with pytest.raises(RuntimeError, match="results"):
        _ = late.id


def test_repeated_transaction_names_the_same_jobs(node: zmesh.Node) -> None:
    steps = [txn.enqueue("committed", 1), txn.add("commits"), txn.enqueue("committed", 2, after=3_600)]
    first, again = (node.kv.transact(steps, idempotency_key="commit").results for _ in "12")
    otherwise = node.kv.transact([], when=[txn.absent("commits")], otherwise=steps[:1]).results
    statuses = [node.queue("committed").job(id).status() for id in (first[0], first[2], *otherwise)]
    assert first == again
    assert [(it.state, it.payload) for it in statuses] == [("waiting", 1), ("waiting", 2), ("waiting", 1)]


def test_running_job_is_stopped_and_a_retry_runs_now(node: zmesh.Node) -> None:
    told = threading.Event()

    @zmesh.handler("stopped", backoff=zmesh.Backoff(3_600))
    def wait(job: zmesh.Delivery) -> str:
        assert job.tries > 1, "not yet"
        if job.wait_lost(30):
            told.set()
        return "late"

    with node.worker(wait):
        job = node.queue("stopped").enqueue()
        wait_until(lambda: job.status().state == "retrying")
        with pytest.raises(zmesh.DeadlineExceeded, match="not yet"):
            job.result(0.2)
        assert job.requeue()
        wait_until(lambda: job.status().state == "running")
        assert job.stop() and told.wait(30)
    assert (job.status().state, job.status().result) == ("cancelled", None)


def test_declined_result_is_not_stored(node: zmesh.Node) -> None:
    with node.worker(zmesh.handler("declined")(lambda job: object())):
        job = node.queue("declined").enqueue(keep_result=0)
        with pytest.raises(zmesh.Error, match="no result"):
            job.result(30)
    assert node.kv.count("_result/declined/") == 0


def test_decorated_handler_and_optional_parameter_get_their_payloads(cluster: Cluster) -> None:
    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        async def wrapper(*arguments: object, **options: object) -> object:
            return await function(*arguments, **options)

        wrapper.__annotations__.clear()
        return wrapper

    async def greet(job: zmesh.aio.Delivery, name: str = "nobody") -> str:
        return name

    async def main() -> list[object]:
        handlers: list[Callable[..., Any]] = [greet, timed(greet), functools.wraps(greet)(timed(greet))]
        results = []
        async with zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name) as node:
            for number, handler in enumerate(handlers):
                async with node.log.worker(f"greet{number}", "g", handler):
                    results.append(await (await node.queue(f"greet{number}").enqueue("ada")).result(30))
        return results

    assert asyncio.run(main()) == ["ada"] * 3


@pytest.mark.parametrize(
    "options", [{"key_concurrency": 0}, {"rate": 10}, {"key_rate": "10/s"}, {"on_dead": "x"}]
)
def test_invalid_policy_is_refused_at_the_import(options: dict[str, Any]) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        zmesh.handler("jobs", **options)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_verdict_without_await_does_not_finish_the_job(cluster: Cluster) -> None:
    calls = []

    @zmesh.handler("forgetful")
    async def forget(job: zmesh.aio.Delivery) -> int:
        calls.append(job.id)
        if len(calls) == 1:
            job.postpone(0.1)  # type: ignore[unused-coroutine]
        return len(calls)

    async def main() -> object:
        node = zmesh.aio.Node(connect=cluster.addresses, cluster=cluster.name)
        async with node, node.worker(forget):
            return await (await node.queue("forgetful").enqueue()).result(30)

    assert asyncio.run(main()) == 2


def test_buried_job_keeps_the_traceback_of_its_cause(node: zmesh.Node) -> None:
    @zmesh.handler("buried")
    def give_up(job: zmesh.Delivery) -> None:
        try:
            int("x")
        except ValueError:
            job.bury("no number")

    with node.worker(give_up), pytest.raises(zmesh.Error, match="no number"):
        (job := node.queue("buried").enqueue()).result(30)
    assert 'int("x")' in (job.status().traceback or "")


def test_discarded_job_reaches_the_join_with_an_error(node: zmesh.Node) -> None:
    join = node.queue("purged").fan_out([1], then=("after-purge", None))
    assert join.progress().waiting == 1
    node.log.trim("purged", 1)
    with node.worker(zmesh.handler("after-purge")(lambda job: job.batch()[0].error)):
        assert "discarded" in join.result(30)


def test_slow_commit_does_not_count_against_the_time_limit(node: zmesh.Node) -> None:
    complete = zmesh.aio.Worker._complete

    async def slowly(*arguments: Any) -> None:
        time.sleep(2.5)
        await complete(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zmesh.aio.Worker, "_complete", slowly)
        with node.worker(zmesh.handler("slow-commit", time_limit=1, tries=1)(lambda job: "done")):
            assert node.queue("slow-commit").enqueue().result(30) == "done"
