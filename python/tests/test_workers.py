"""Queues, the status of their jobs, and the workers inside a program and of `zmesh-worker`."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import types
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import Cluster, wait_until

import zmesh

APPS = Path(__file__).parent / "apps"


@contextlib.contextmanager
def command(cluster: Cluster, *flags: str) -> Iterator[subprocess.Popen[str]]:
    words = [sys.executable, "-m", "zmesh.worker", *flags, "--connect", ",".join(cluster.addresses)]
    environment = {**os.environ, "ZMESH_CLUSTER": cluster.name}
    with subprocess.Popen(words, cwd=APPS, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_status_follows_a_job(node: zmesh.Node) -> None:
    @zmesh.handler("parse")
    def parse(job: zmesh.Delivery, text: str) -> object:
        return json.loads(text)

    queue = node.queue("parse")
    good, bad, unwanted = (queue.enqueue(it) for it in ("[1]", "[", "[2]"))
    assert unwanted.cancel() and good.status().state == "waiting"
    with node.worker(parse):
        assert good.result(30) == [1]
        wait_until(lambda: bad.status().state == "retrying")
    status = bad.status()
    assert status.payload == "[" and "JSONDecodeError" in str(status.error)
    assert "in parse" in str(status.traceback)
    assert (good.status().result, good.status().tries, good.cancel()) == ([1], 1, False)
    assert [it.id for it in queue.jobs("cancelled")] == [unwanted.id]


def test_default_stays_only_without_a_payload(node: zmesh.Node) -> None:
    def build(job: zmesh.Delivery, month: str = "this month") -> str:
        return month

    with node.log.worker("defaults", "g", build):
        results = [node.queue("defaults").enqueue(it).result(30) for it in ("May", None)]
    assert results == ["May", "this month"]
    seen: list[str] = []
    node.log.append("appended", '"May"')

    def note(job: zmesh.Delivery, month: str = "", *, db: str = "db") -> None:
        seen.extend([month, db])

    with node.log.worker("appended", "g", note):
        wait_until(lambda: seen)
    assert seen == ["May", "db"]


def test_record_never_replaces_a_default_that_may_be_a_flag(node: zmesh.Node) -> None:
    with pytest.raises(TypeError, match="keyword-only"):
        node.log.worker("flags", "g", lambda job, dry_run=False: None)
    counts: list[int] = []
    with node.log.worker("flags", "g", lambda *arguments: counts.append(len(arguments))):
        node.log.append("flags", "true")
        wait_until(lambda: counts == [1])


@pytest.mark.parametrize("api", ["node", "log"])
def test_stuck_handler_stops_its_worker_until_it_ends(node: zmesh.Node, cluster: Cluster, api: str) -> None:
    name = f"stuck-{api}"
    release = threading.Lock()
    release.acquire()

    @zmesh.handler(name, time_limit=0.1)
    def block(job: zmesh.Delivery, blocks: bool) -> None:
        if blocks and job.tries == 1:
            release.acquire()

    def stops() -> list[str]:
        queues = cluster.command("job", "list")
        return [stop["reason"] for it in queues if it["queue"] == name for stop in it["stops"]]

    queue = node.queue(name)
    with node.worker(block) if api == "node" else node.log.worker(name, "g", block, time_limit=0.1):
        first = queue.enqueue(True)
        wait_until(lambda: stops() == ["stuck"])
        second = queue.enqueue(False)
        assert (first.status().tries, second.status().state) == (1, "waiting")
        release.release()
        assert [first.result(30), second.result(30), stops()] == [None, None, []]


def test_command_replaces_a_process_that_hangs_or_dies(node: zmesh.Node, cluster: Cluster) -> None:
    hung, crashed = node.queue("backtracks").enqueue(), node.queue("crashes").enqueue()
    with command(cluster, "tasks", "--queues", "backtracks,crashes,segfaults") as worker:
        assert hung.result(60) and hung.status().tries == 2
        assert crashed.result(60) == 2
        with pytest.raises(zmesh.Error, match="SIGSEGV"):
            node.queue("segfaults").enqueue().result(60)
        worker.terminate()
        log = worker.communicate(timeout=30)[1]
    assert f"killed by SIGKILL while it ran job {crashed.id} of crashes" in log


def test_process_is_an_ordinary_one_and_is_replaced(node: zmesh.Node, cluster: Cluster) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    jobs = node.queue("scripts").enqueue_many([None] * 3)
    flags = "--queues", "scripts", "--max-jobs", "2", "--time-limit", "1h30m", "--health", address
    with command(cluster, "tasks", *flags) as worker:
        first, second, third = (job.result(60) for job in jobs)
        assert first == second != third
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{address}/", timeout=30) as response:
            assert response.read() == b"ok\n"
        worker.terminate()
        log = worker.communicate(timeout=30)[1]
    hooks = [line for line in log.splitlines() if line.startswith("hook")]
    assert hooks == ["hook: start", "hook: stop"] * 2
    assert all(f"job {job.id} of scripts ran for" in log for job in jobs)


@pytest.mark.parametrize(("priority", "expected"), [(0, "ababab"), (1, "bbbaaa")])
def test_queues_take_turns_unless_one_has_priority(node: zmesh.Node, priority: int, expected: str) -> None:
    order: list[str] = []

    def note(job: zmesh.Delivery, letter: str) -> None:
        order.append(letter)
        time.sleep(0.1)  # Quicker jobs would be fetched in batches.

    names = {letter: f"turns-{priority}-{letter}" for letter in "ab"}
    jobs = [job for letter, name in names.items() for job in node.queue(name).enqueue_many([letter] * 3)]
    first = zmesh.handler(names["a"])(functools.partial(note))
    second = zmesh.handler(names["b"], priority=priority)(functools.partial(note))
    with node.worker(first, second):
        for job in jobs:
            job.result(30)
    assert "".join(order) == expected


def test_hopeless_job_is_not_retried(node: zmesh.Node) -> None:
    @zmesh.handler("hopeless", fatal=LookupError)
    def act(job: zmesh.Delivery, waits: bool) -> object:
        return job.node.queue("unserved").enqueue().result() if waits else [][0]

    with node.worker(act):
        for waits, text in [(True, "must not wait for another job"), (False, "IndexError")]:
            job = node.queue("hopeless").enqueue(waits)
            with pytest.raises(zmesh.Error, match=text):
                job.result(30)
            assert (job.status().state, job.status().tries) == ("dead", 1)


def test_retries_stand_beside_the_handler(node: zmesh.Node) -> None:
    for tries in (3, 2):

        @zmesh.handler("retried", tries=tries, backoff=zmesh.Backoff(0.01))
        def failing(job: zmesh.Delivery) -> None:
            raise IndexError

        job = node.queue("retried").enqueue()
        with node.worker(failing), pytest.raises(zmesh.Error, match="IndexError"):
            job.result(30)
        assert job.status().tries == tries
    with pytest.raises(ValueError, match="whole number"):
        zmesh.handler("retried", tries=0)


def test_django_renews_its_connections_around_a_job(
    node: zmesh.Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[str] = []
    database = types.SimpleNamespace(close_old_connections=lambda: events.append("renew"))
    monkeypatch.setitem(sys.modules, "django.db", database)
    with node.worker(zmesh.handler("django")(lambda job: events.append("job"))):
        node.queue("django").enqueue().result(30)
    assert events == ["renew", "job", "renew"]


def test_command_finishes_running_jobs(node: zmesh.Node, cluster: Cluster, tmp_path: Path) -> None:
    running, waiting = (node.queue("finishes").enqueue(str(tmp_path / "go")) for _ in "12")
    with command(cluster, "tasks", "--queues", "finishes") as worker:
        wait_until(lambda: running.status().state == "running")
        for _ in "12":  # As from a service manager and from `uv run`.
            worker.send_signal(signal.SIGTERM)
            time.sleep(0.01)
        assert any("finishing the running jobs" in line for line in worker.stderr or ())
        wait_until(lambda: waiting.status().state == "waiting")
        (tmp_path / "go").touch()
        assert worker.wait(30) == 0
    assert running.result(0) == 1


def test_interrupted_job_keeps_its_attempt(node: zmesh.Node, cluster: Cluster, tmp_path: Path) -> None:
    job = node.queue("interrupted").enqueue(str(tmp_path / "never"))
    with command(cluster, "tasks", "--queues", "interrupted", "--grace", "0.1") as worker:
        wait_until(lambda: job.status().state == "running")
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(30) == 0
    assert (job.status().state, job.status().tries) == ("waiting", 0)


@pytest.mark.parametrize(
    ("flags", "text"), [(["absent"], "no module absent"), (["tasks", "--queues", "x"], "no handler for x")]
)
def test_command_names_a_mistake(cluster: Cluster, flags: list[str], text: str) -> None:
    with command(cluster, *flags) as worker:
        assert text in worker.communicate(timeout=60)[1] and worker.returncode == 2
