"""Unmodified Redis libraries work against the port."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import rq
from flask import Flask, session
from flask_session import Session
from nodes import until
from redis import Redis
from redis.exceptions import LockNotOwnedError


def test_a_lock_has_one_holder(one: Redis, other: Redis) -> None:
    def count(client: Redis) -> None:
        with client.lock("lock", timeout=60, sleep=0.005):
            client.set("count", int(client.get("count") or 0) + 1)

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(count, [one, other] * 20))
    assert one.get("count") == b"40"


def test_a_lock_is_extended_and_lost(one: Redis, other: Redis) -> None:
    lock = one.lock("lock", timeout=100)
    assert lock.acquire() and lock.extend(500) and 500 < other.ttl("lock") <= 600
    assert lock.reacquire() and other.ttl("lock") <= 100
    assert lock.extend(0.05, replace_ttl=True) and other.lock("lock").acquire(blocking_timeout=60)
    with pytest.raises(LockNotOwnedError):
        lock.release()


def test_flask_keeps_sessions(one: Redis) -> None:
    app = Flask("shop")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=one)
    Session(app)

    @app.get("/")
    def visit() -> str:
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    ada, bob = app.test_client(), app.test_client()
    assert [browser.get("/").text for browser in (ada, ada, bob, ada)] == ["1", "2", "1", "3"]
    assert [one.ttl(key) > 0 for key in one.scan_iter("session:*", count=1)] == [True, True]


def test_a_rate_limiter_lets_exactly_its_limit_pass(one: Redis, other: Redis) -> None:
    def is_allowed(client: Redis) -> bool:
        return bool(client.pipeline().incr("rate").expire("rate", 600, nx=True).execute()[0] <= 25)

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(is_allowed, [one, other] * 50)) == 25
    assert one.ttl("rate") > 0


def test_rq_runs_jobs(one: Redis, other: Redis) -> None:
    queue = rq.Queue(connection=other)
    first = queue.enqueue("math.factorial", 5)
    second, failing = queue.enqueue("math.sqrt", 4, depends_on=first), queue.enqueue("math.sqrt", -1)
    rq.SimpleWorker([queue], connection=other).work(burst=True)
    assert (first.return_value(), second.return_value()) == (120, 2)
    assert queue.failed_job_registry.get_job_ids() == [failing.id]


def test_blocked_workers_get_each_job_once(one: Redis, other: Redis) -> None:
    with ThreadPoolExecutor(8) as pool:
        taken = pool.map(lambda _: other.blpop(["urgent", "jobs"], 50), range(40))
        until(lambda: other.info("clients")["blocked_clients"] == 8)
        for first in range(0, 40, 4):
            one.rpush("jobs", *range(first, first + 4))
        assert sorted(int(job) for _, job in taken) == list(range(40))
    assert other.blpop(["jobs"], 0.05) is None
