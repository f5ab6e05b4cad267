"""Consumers with clients at several ports, and requests that are large or many."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest
from servers import CANDIDATE, Cluster, eventually
from wire import Connection, Json, delivery
from workload import HOUR, define_consumer

PORTS = [4221, 4222, 4223]
STREAM = {"name": "S", "subjects": ["s.>"], "allow_direct": True, "allow_msg_schedules": True}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(CANDIDATE, tmp_path_factory.mktemp("ports"), PORTS) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Connection]:
    cluster.await_ready()
    with Connection(PORTS[0], 30) as client:
        client.call("STREAM.DELETE.S")
        client.succeed("STREAM.CREATE.S", STREAM)
        yield client


@pytest.fixture
def subscribers(client: Connection) -> Iterator[list[Connection]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Connection(it)) for it in (*PORTS, PORTS[-1])]


def is_bound(client: Connection) -> bool:
    return bool(client.succeed("CONSUMER.INFO.S.P").get("push_bound"))


def bind(client: Connection, subscribers: list[Connection], subject: str, group: str = "") -> None:
    """Returns when each subscriber has had a heartbeat, by which time the ports know of each other."""
    config = {"deliver_subject": subject, "deliver_group": group, "idle_heartbeat": 500_000_000}
    assert "error" not in client.request(*define_consumer("P", config)).json()
    for it in subscribers:
        it.subscribe(f"{subject} {group}")
    assert all(it.receive().status for it in subscribers)


def start_workers(client: Connection, workers: list[Connection], config: Json) -> None:
    """Each could take all jobs, as with the default prefetch of nats.go."""
    assert "error" not in client.request(*define_consumer("P", config)).json()
    for it in workers:
        it.publish("$JS.API.CONSUMER.MSG.NEXT.S.P", it.subscribe(), {"batch": 500, "expires": HOUR})
        it.publish("$JS.API.CONSUMER.INFO.S.P", it.subscribe(replaces=False))
        assert it.receive().json()["num_waiting"]


def sequences(subscriber: Connection, count: int) -> list[int]:
    found: list[int] = []
    deadline = time.monotonic() + 10
    while len(found) < count and time.monotonic() < deadline:
        if not (message := subscriber.receive()).status:
            found.append(delivery(message)["stream_seq"])
    return found


def shares(subscribers: list[Connection], count: int) -> list[int]:
    """Returns how many of the messages each one gets. None may go to two."""
    received: list[list[int]] = [[] for _ in subscribers]

    def has_all() -> bool:
        for subscriber, share in zip(subscribers, received, strict=True):
            while message := subscriber.poll():
                if not message.status:
                    share.append(delivery(message)["stream_seq"])
        return sum(map(len, received)) >= count

    eventually("all messages", has_all)
    assert sorted(it for share in received for it in share) == list(range(1, count + 1))
    return [len(it) for it in received]


@pytest.mark.parametrize("policy", ["all", "explicit", "none"])
def test_worker_continues_in_order_after_a_drain_at_another_port(
    client: Connection, subscribers: list[Connection], policy: str
) -> None:
    assert "error" not in client.request(*define_consumer("P", {"ack_policy": policy})).json()
    for _ in range(900):
        client.publish("s.a", "", "data")
    client.request("s.a", "data")
    received = []
    for turn in range(100):
        leaving, following = subscribers[turn % 3], subscribers[(turn + 1) % 3]
        leaving.publish("$JS.API.CONSUMER.MSG.NEXT.S.P", leaving.subscribe(), {"batch": 8})
        # The drain meets each phase of the delivery.
        time.sleep(turn / 20_000)
        received += [*leaving.drain(), following.request("$JS.API.CONSUMER.MSG.NEXT.S.P")]
    assert [delivery(it)["stream_seq"] for it in received] == list(range(1, len(received) + 1))


@pytest.mark.parametrize("subject", ["out", "_INBOX.out"])
def test_each_subscriber_gets_all_in_order(
    client: Connection, subscribers: list[Connection], subject: str
) -> None:
    bind(client, subscribers, subject)
    for _ in range(100):
        client.publish("s.a", "", "data")
        client.request("s.a", "data")
    for it in subscribers:
        assert sequences(it, 200) == list(range(1, 201))


def test_queue_group_shares_evenly(client: Connection, subscribers: list[Connection]) -> None:
    bind(client, subscribers, "_INBOX.out", "workers")
    for _ in range(200):
        client.request("s.a", "data")
    # A port may learn of a member late.
    assert min(shares(subscribers, 200)) >= 35


@pytest.mark.parametrize("is_burst", [False, True])
def test_pull_workers_share_evenly(client: Connection, subscribers: list[Connection], is_burst: bool) -> None:
    workers, count = subscribers[:3], 300 if is_burst else 60
    start_workers(client, workers, {})
    for _ in range(count):
        client.publish("s.a", "", "data")
        if not is_burst:
            eventually("the delivery", lambda: not client.succeed("CONSUMER.INFO.S.P")["num_pending"])
    assert min(shares(workers, count)) >= count / 10


def test_only_worker_of_a_port_gets_no_more_than_the_others(client: Connection) -> None:
    with ExitStack() as stack:
        workers = [stack.enter_context(Connection(it)) for it in [PORTS[0], *[PORTS[1]] * 9]]
        start_workers(client, workers, {})
        for _ in range(20):
            client.publish("s.a", "", "data")
            eventually("the delivery", lambda: not client.succeed("CONSUMER.INFO.S.P")["num_pending"])
        assert shares(workers, 20)[0] <= 6


@pytest.mark.parametrize(("limit", "seconds", "jobs"), [(1, 0.03, 90), (10, 0.005, 300)])
def test_idle_worker_gets_the_job_that_an_acknowledgement_admits(
    client: Connection, subscribers: list[Connection], limit: int, seconds: float, jobs: int
) -> None:
    workers, counts = subscribers[:3], [0, 0, 0]
    start_workers(client, workers, {"max_ack_pending": limit})
    for _ in range(jobs):
        client.publish("s.a", "", "data")
    deadline = time.monotonic() + 60
    while sum(counts) < jobs:
        assert time.monotonic() < deadline, counts
        busy = {number: job for number, it in enumerate(workers) if (job := it.poll())}
        time.sleep(seconds if busy else 0.001)
        for number, job in busy.items():
            counts[number] += 1
            workers[number].publish(job.reply, "", "+ACK")
    assert min(counts) >= jobs / 6


@pytest.mark.parametrize("broken", range(3))
def test_returned_job_goes_to_another_worker(
    client: Connection, subscribers: list[Connection], broken: int
) -> None:
    """One worker returns every job, and asks for the next immediately."""
    workers, kept = subscribers[:3], 0
    assert all("error" not in it.request(*define_consumer("P", {"max_deliver": 5})).json() for it in workers)
    inboxes = [it.subscribe() for it in workers]

    def pull(number: int) -> None:
        workers[number].publish("$JS.API.CONSUMER.MSG.NEXT.S.P", inboxes[number])

    def work(wanted: int) -> bool:
        nonlocal kept
        for number, it in enumerate(workers):
            while job := it.poll():
                if number == broken:
                    it.publish(job.reply, "", "-NAK")
                else:
                    kept += 1
                pull(number)
        return kept >= wanted

    for number in range(3):
        pull(number)
    for sent in range(1, 61):
        client.publish("s.a", "", "data")
        eventually("a worker that keeps the jobs", partial(work, sent))


def test_binding_shows_at_other_ports_until_it_ends(
    cluster: Cluster, client: Connection, subscribers: list[Connection]
) -> None:
    bind(client, subscribers[1:2], "_INBOX.out")
    assert is_bound(client)
    subscribers[1].subscribe()
    eventually("the end of the subscription", lambda: not is_bound(client))
    bind(client, subscribers[2:3], "_INBOX.out")
    assert is_bound(client)
    with cluster.killed(PORTS[2]):
        eventually("the end of the port", lambda: not is_bound(client))


@pytest.mark.parametrize("size", [8_100, 65_000])
def test_large_headers_are_stored(client: Connection, size: int) -> None:
    headers = {"Large": "x" * size, "Nats-Msg-Id": "one"}
    assert client.request("s.a", "data", headers).json()["seq"] == 1
    assert client.request("s.a", "data", headers).json()["duplicate"]
    found = client.request("$JS.API.DIRECT.GET.S.s.a")
    assert (found.data, found.headers["Large"]) == ("data", headers["Large"])
    assert client.request("s.a", "", {"Large": "x" * 66_000}).json()["error"]["err_code"] == 10097


def test_large_requests_are_accepted(client: Connection) -> None:
    client.succeed("STREAM.INFO.S", "{" + " " * 1_000_000 + "}")
    subjects = [f"s.{it}.*" for it in range(3000)]
    client.succeed("STREAM.UPDATE.S", STREAM | {"subjects": subjects})
    refused = client.call("STREAM.UPDATE.S", STREAM | {"subjects": [*subjects, "s.7.a"]})
    assert refused["error"]["description"] == 'subject "s.7.*" overlaps with "s.7.a"'


def test_cancelling_a_schedule_makes_no_other_change(client: Connection) -> None:
    client.request("s.plan", "", {"Nats-Schedule": "@every 1h", "Nats-Schedule-Target": "s.a"})
    cancel = {"Nats-Schedule-Next": "purge", "Nats-Scheduler": "s.plan"}
    assert client.request("s.a", "", cancel).json()["seq"] == 2
    assert client.request("s.b", "", cancel | {"Nats-Scheduler": "s.a"}).json()["error"]["err_code"] == 10212
    assert client.succeed("STREAM.INFO.S", {"subjects_filter": ">"})["state"]["subjects"] == {"s.a": 1}


def test_invalid_due_records_do_not_starve_schedules(cluster: Cluster, client: Connection) -> None:
    cluster.zmesh("log", "append", "S", "--key=s.native", "--header=zmesh-due=1", *["data"] * 300)
    client.request("s.plan", "", {"Nats-Schedule": "@at 2020-01-01T00:00:00Z", "Nats-Schedule-Target": "s.a"})
    eventually("the scheduled message", lambda: not client.request("$JS.API.DIRECT.GET.S.s.a").status)


def test_waiting_pull_follows_changes_at_another_port(
    client: Connection, subscribers: list[Connection]
) -> None:
    puller = subscribers[1]
    client.request("s.b", "data")
    for name, subject in [("P", "s.a"), ("Other", "s.>"), ("P", "s.b")]:
        assert "error" not in client.request(*define_consumer(name, {"filter_subject": subject})).json()
        if subject == "s.a":
            puller.publish("$JS.API.CONSUMER.MSG.NEXT.S.P", puller.subscribe(), {"batch": 2})
            time.sleep(0.2)
    assert sequences(puller, 1) == [1]
    client.succeed("CONSUMER.DELETE.S.P")
    assert "409" in str(puller.receive().status)


def test_lowered_ack_wait_frees_a_delivered_message(
    client: Connection, subscribers: list[Connection]
) -> None:
    puller = subscribers[1]
    client.request("s.a", "data")
    for ack_wait in (HOUR, HOUR // 3600):
        assert "error" not in client.request(*define_consumer("P", {"ack_wait": ack_wait})).json()
        puller.publish("$JS.API.CONSUMER.MSG.NEXT.S.P", puller.subscribe(), {"batch": 1})
        assert sequences(puller, 1) == [1]


def test_many_watchers_get_an_update(client: Connection, subscribers: list[Connection]) -> None:
    count, watcher = int(os.environ.get("WATCHERS", "1100")), subscribers[1]
    watcher.socket.settimeout(60)
    replies = client.subscribe()
    config = {"flow_control": True, "idle_heartbeat": HOUR, "inactive_threshold": HOUR}

    def create(inboxes: list[str]) -> bool:
        for inbox in inboxes:
            request = {"stream_name": "S", "config": config | {"deliver_subject": inbox}}
            client.publish(f"$JS.API.CONSUMER.CREATE.S.{inbox.partition('.')[2]}", replies, request)
        errors = list(filter(None, (client.receive().json().get("error") for _ in inboxes)))
        assert all(it["code"] == 503 for it in errors), errors[0]
        return not errors

    for _ in range(0, count, 100):
        eventually("the watchers", partial(create, [watcher.subscribe(replaces=False) for _ in range(100)]))
    client.request("s.a", "data")
    assert len({watcher.receive().reply for _ in range(count)}) == count
