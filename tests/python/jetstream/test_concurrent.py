"""Lists of keys, watchers, push consumers and timers during writes, checked against a model."""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from servers import CANDIDATE, Cluster, eventually
from timed import MILLISECOND, TOLERANCE
from wire import Connection, Json, Message, delivery
from workload import HOUR, define_consumer

PORTS = [4221, 4222, 4223]
STREAM = {"name": "S", "subjects": ["s.>"], "allow_msg_ttl": True}
WATCHER = {"deliver_policy": "last_per_subject", "filter_subject": "s.>", "ack_policy": "none"}
FLOW_CONTROL = {"max_deliver": 1, "flow_control": True, "idle_heartbeat": HOUR}
# The documented time for which a watcher keeps replaced messages, in seconds.
REPLACED_AGE_MAX = 3

complete_lists = pytest.mark.skipif(CANDIDATE != "zmesh", reason="nats-server can omit keys")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(CANDIDATE, tmp_path_factory.mktemp("concurrent"), PORTS) as cluster:
        yield cluster


@pytest.fixture
def clients(cluster: Cluster) -> Iterator[list[Connection]]:
    cluster.await_ready()
    with ExitStack() as stack:
        clients = [stack.enter_context(Connection(it, 30)) for it in PORTS]
        clients[0].call("STREAM.DELETE.S")
        yield clients


def create_bucket(client: Connection, size: int) -> list[str]:
    client.succeed("STREAM.CREATE.S", STREAM | {"max_msgs_per_subject": 1})
    keys, replies = [f"s.{it}" for it in range(size)], client.subscribe()
    for key in keys:
        client.publish(key, replies, "value")
    assert all("error" not in client.receive().json() for _ in keys)
    return keys


@contextmanager
def writing(port: int, keys: list[str], rate: float) -> Iterator[dict[int, str]]:
    """Writes to random keys, up to `rate` times a second. Yields the key of each stored sequence."""
    written: dict[int, str] = {}
    stopped, rng = threading.Event(), random.Random(port)

    def write() -> None:
        with Connection(port, 30) as writer:
            due = time.monotonic()
            while not stopped.wait(due - time.monotonic()):
                key = rng.choice(keys)
                written[writer.request(key, "value").json()["seq"]] = key
                due += rng.expovariate(rate)

    with ThreadPoolExecutor(1) as pool:
        writes = pool.submit(write)
        try:
            yield written
        finally:
            stopped.set()
        writes.result()


def watch(client: Connection, inbox: str) -> Json:
    config = WATCHER | FLOW_CONTROL | {"deliver_subject": inbox, "headers_only": True}
    return client.succeed("CONSUMER.CREATE.S", {"stream_name": "S", "config": config})


def messages(subscriber: Connection) -> Iterator[Message]:
    """Answers the requests of flow control."""
    while True:
        message = subscriber.receive()
        if not message.status:
            yield message
        elif message.reply:
            subscriber.publish(message.reply, "")


def listed_keys(watcher: Connection, consumer: Json) -> set[str]:
    """Ends as `Keys` of nats.go does: after the initial count, or when nothing is pending."""
    keys = set()
    for it in itertools.islice(
        messages(watcher), consumer["num_pending"] + consumer["delivered"]["consumer_seq"]
    ):
        keys.add(it.subject)
        if not delivery(it)["pending"]:
            break
    return keys


@complete_lists
@pytest.mark.parametrize(("size", "rate"), [(100, 10), (300, 60)])
def test_list_omits_no_key_during_writes(clients: list[Connection], size: int, rate: int) -> None:
    keys = create_bucket(clients[0], size)
    with writing(PORTS[0], keys, rate) as written, Connection(PORTS[1], 30) as client:
        for watcher in clients * 15:
            began = time.monotonic()
            listed = listed_keys(watcher, watch(client, watcher.subscribe()))
            assert listed == set(keys) or time.monotonic() > began + REPLACED_AGE_MAX
    assert written


@complete_lists
def test_list_omits_no_key_that_is_rewritten_before_its_delivery(clients: list[Connection]) -> None:
    client, watcher, _ = clients
    keys, began = create_bucket(client, 20), time.monotonic()
    consumer = watch(client, "_INBOX.late")
    for key in keys[0], keys[0], keys[10], keys[-1]:
        client.request(key, "value")
    watcher.subscribe("_INBOX.late")
    assert listed_keys(watcher, consumer) == set(keys) or time.monotonic() > began + REPLACED_AGE_MAX


def test_watchers_never_go_back_and_end_with_the_last_values(clients: list[Connection]) -> None:
    keys = create_bucket(clients[0], 30)
    with (
        Connection(PORTS[0], 30) as client,
        writing(PORTS[1], keys, 100) as first,
        writing(PORTS[2], keys, 100) as second,
    ):
        for watcher in clients:
            watch(client, watcher.subscribe())
            goal = len(first) + 20
            eventually("further writes", lambda goal=goal: len(first) >= goal)
    written = dict(enumerate(keys, 1)) | first | second
    for watcher in clients:
        latest, last = {}, 0
        for number, message in enumerate(messages(watcher), 1):
            counters = delivery(message)
            assert counters["consumer_seq"] == number
            assert counters["stream_seq"] > last
            latest[message.subject] = last = counters["stream_seq"]
            if last == len(written):
                break
        assert latest == {key: sequence for sequence, key in sorted(written.items())}


@pytest.mark.parametrize("window", [3, 1000])
def test_timers_of_a_push_consumer_during_writes(clients: list[Connection], window: int) -> None:
    """A delayed message is not early, an ignored one returns, and each matching one is finished."""
    client, worker, _ = clients
    client.succeed("STREAM.CREATE.S", STREAM | {"retention": "interest"})
    config = {"deliver_subject": worker.subscribe(), "filter_subject": "s.a", "max_ack_pending": window}
    assert "error" not in client.request(*define_consumer("P", config | {"ack_wait": 10**9})).json()
    attempts: dict[int, int] = {}
    earliest: dict[int, float] = {}
    finished: set[int] = set()

    def work() -> None:
        message = next(messages(worker))
        sequence, attempt = (delivery(message)[it] for it in ("stream_seq", "attempt"))
        assert attempt == attempts.get(sequence, 0) + 1
        assert attempt > 1 or sequence > max(attempts, default=0)
        assert time.monotonic() > earliest.get(sequence, 0) - TOLERANCE
        attempts[sequence] = attempt
        if attempt == 1 and sequence % 5 == 0:
            earliest[sequence] = time.monotonic() + 0.2
            worker.publish(message.reply, "", f'-NAK {{"delay":{200 * MILLISECOND}}}')
        elif attempt > 1 or sequence % 13:
            finished.add(sequence)
            worker.publish(message.reply, "", "+ACK")

    with writing(PORTS[2], ["s.a", "s.a", "s.b"], 40) as written:
        while len(written) < 60:
            work()
    while finished != {sequence for sequence, key in written.items() if key == "s.a"}:
        work()
    eventually("an empty stream", lambda: not client.succeed("STREAM.INFO.S")["state"]["messages"])


def test_messages_expire_during_writes(clients: list[Connection]) -> None:
    client = clients[0]
    client.succeed("STREAM.CREATE.S", STREAM)

    def subjects() -> Json:
        return client.succeed("STREAM.INFO.S", {"subjects_filter": ">"})["state"].get("subjects", {})

    with writing(PORTS[1], ["s.kept"], 100) as written:
        for _ in range(10):
            earliest = time.monotonic() + 1
            assert "error" not in client.request("s.brief", "value", {"Nats-TTL": "1s"}).json()
        eventually("the expiry", lambda: "s.brief" not in subjects())
        assert time.monotonic() > earliest - TOLERANCE
    assert subjects() == {"s.kept": len(written)}


@pytest.mark.skipif(CANDIDATE != "zmesh", reason="nats-server can miss the first publication")
@pytest.mark.parametrize("has_subscriber", [False, True])
@pytest.mark.parametrize("has_reply", [False, True])
def test_new_stream_captures_at_other_ports(
    clients: list[Connection], has_reply: bool, has_subscriber: bool
) -> None:
    """The creation waits only 0.5 s for a port, so a slower one promises nothing."""
    with Connection(PORTS[0]) as subscriber:
        if has_subscriber:
            subscriber.subscribe("new.*")
        for turn in range(20):
            creator, publisher, subject = clients[turn % 3], clients[(turn + 1) % 3], f"new.{turn}"
            began = time.monotonic()
            creator.succeed("STREAM.CREATE.S", {"name": "S", "subjects": [subject]})
            if time.monotonic() < began + 0.5:
                if not has_reply:
                    publisher.publish(subject, "", "first")
                assert publisher.request(subject, "data").json().get("seq") == (1 if has_reply else 2)
            creator.succeed("STREAM.DELETE.S")
