"""What the Python programs of this folder share. They report to test_jobs.py through files."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from redis import Redis, Sentinel
from redis.connection import parse_url

URL = os.environ["REDIS_URL"]
# With Sentinels, only the password and the database of the URL apply.
SENTINELS = [(host, 6379) for host in os.environ.get("SENTINELS", "").split()]
AUTH: dict[str, Any] = {"password": parse_url(URL).get("password")}
DATABASE = parse_url(URL)["db"]
# The number of requests that each user may make.
LIMIT = 5
# Coprime with the periods of delays and failures, so that jobs of each size are delayed and retried.
SIZES = (100, 5_000, 500_000)


def primary() -> Redis:
    client: Redis = Sentinel(SENTINELS, sentinel_kwargs=AUTH).master_for("mymaster", db=DATABASE, **AUTH)
    return client


def record(name: str, number: int) -> None:
    with open(name, "a") as file:
        file.write(f"{number}\n")


def numbers() -> Iterator[int]:
    """Yields numbers until the test ends the run, and records each that the caller has submitted."""
    for number in itertools.count():
        if Path("stop").exists():
            return
        yield number
        record("sent", number)
        time.sleep(0.02)


def delay(number: int) -> int:
    """The number of seconds for which a job is scheduled ahead."""
    return 1 if number % 5 == 4 else 0


def payload(number: int) -> str:
    return f"{number:09}," * (SIZES[number % len(SIZES)] // 10)


def perform(number: int, data: str, *, may_fail: bool = True) -> int:
    """Job 0 lasts until the leader is dead, and every 20th job fails at its first attempt.

    A job with the wrong payload is recorded as -1.
    """
    if number == 0:
        record("held", number)
        while not Path("killed").exists():
            time.sleep(0.02)
    marker = Path(f"failed-{number}")
    if may_fail and number % 20 == 3 and not marker.exists():
        marker.touch()
        raise RuntimeError("first attempt")
    record("done", number if data == payload(number) else -1)
    return number
