"""Publishers, workers and bucket clients use all three ports, while each member in turn has a fault."""

from __future__ import annotations

import base64
import itertools
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from history import Operation, check
from servers import CANDIDATE, Cluster, eventually
from wire import Connection, Json, delivery

PORTS = [4221, 4222, 4223]
KEY = "$KV.B.key"
SECOND = 1_000_000_000
WRONG_LAST_SEQUENCE = 10071
# Longer than an election, so that the faulty member loses its leaderships.
FAULT_SECONDS = 3


class Client:
    """Stays with one port, so that an isolated member is asked too."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.published: list[Operation] = []
        self.bucket: list[Operation] = []
        self.processed: set[tuple[int, str]] = set()
        self.confirmed: dict[str, float] = {}
        self.pulled: list[tuple[float, str]] = []
        self.in_flight: Operation | None = None
        self.revision = 0

    def repeat(self, action: Callable[[Connection], None], stop: threading.Event) -> None:
        # A publisher retries early. The others wait for what a member answers after its fault.
        timeout = 0.5 if action == self.publish else 2 * FAULT_SECONDS
        while not stop.wait(0.05):
            with suppress(OSError), Connection(self.port, timeout) as connection:
                while not stop.wait(0.02):
                    action(connection)

    def publish(self, connection: Connection) -> None:
        value = f"{self.port}-{len(self.published)}"
        self.in_flight = self.in_flight or Operation("unknown", time.monotonic(), 0, value)
        reply = connection.request(f"s.{self.port}", value, {"Nats-Msg-Id": value}).json()
        if "error" not in reply:
            self.published.append(
                Operation("write", self.in_flight.began, time.monotonic(), value, reply["seq"])
            )
            self.in_flight = None

    def work(self, connection: Connection) -> None:
        began = time.monotonic()
        batch = [
            connection.request("$JS.API.CONSUMER.MSG.NEXT.S.workers", {"batch": 20, "expires": SECOND // 4})
        ]
        while len(batch) < 20 and not batch[-1].status:
            batch.append(connection.receive())
        for message in (it for it in batch if not it.status):
            self.pulled.append((began, message.data))
            self.processed.add((delivery(message)["stream_seq"], message.data))
            if not connection.request(message.reply, "+ACK").status:
                self.confirmed.setdefault(message.data, time.monotonic())

    def read(self, connection: Connection) -> None:
        began = time.monotonic()
        # nats-server answers a direct get from any replica, however stale.
        if CANDIDATE == "zmesh" and len(self.bucket) % 2:
            message = connection.request(f"$JS.API.DIRECT.GET.KV_B.{KEY}")
            if message.status and not message.status.startswith("404"):
                return
            value, sequence = message.data, int(message.headers.get("Nats-Sequence", 0))
        else:
            reply = connection.call("STREAM.MSG.GET.KV_B", {"last_by_subj": KEY})
            if "error" in reply and reply["error"].get("code") != 404:
                return
            found = reply.get("message", {"data": "", "seq": 0})
            value, sequence = base64.b64decode(found["data"]).decode(), found["seq"]
        self.bucket.append(Operation("read", began, time.monotonic(), value, sequence))
        self.revision = sequence

    def compare_and_set(self, connection: Connection) -> None:
        expected = self.revision
        write = Operation("unknown", time.monotonic(), 0, uuid.uuid4().hex, expected=expected)
        try:
            reply = connection.request(
                KEY, write.value, {"Nats-Expected-Last-Subject-Sequence": expected}
            ).json()
            if "error" not in reply:
                write = write._replace(kind="write", sequence=reply["seq"])
            elif reply["error"].get("err_code") == WRONG_LAST_SEQUENCE:
                write = write._replace(kind="conflict")
        finally:
            self.bucket.append(write._replace(ended=time.monotonic()))


def call(method: str, body: Json | str = "") -> Json:
    with Connection(PORTS[0]) as connection:
        return connection.call(method, body)


def create(method: str, body: Json) -> None:
    eventually(method, lambda: "error" not in call(method, body))


def create_consumer(stream: str, name: str, **config: object) -> None:
    create(
        f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": {"durable_name": name} | config}
    )


def read_stream(stream: str) -> list[str]:
    create_consumer(stream, "audit", ack_policy="none")
    with Connection(PORTS[0]) as connection:
        count = connection.succeed(f"STREAM.INFO.{stream}")["state"]["messages"]
        connection.publish(
            f"$JS.API.CONSUMER.MSG.NEXT.{stream}.audit", connection.subscribe(), {"batch": count}
        )
        messages = [connection.receive() for _ in range(count)]
    assert [delivery(it)["stream_seq"] for it in messages] == list(range(1, count + 1))
    return [it.data for it in messages]


def await_progress(clients: list[Client], seconds: float) -> None:
    """Waits until each kind of operation succeeds, no earlier than `seconds` from now."""
    after = time.monotonic() + seconds

    def has(kind: str, operations: list[Operation]) -> bool:
        return any(it.kind == kind and it.began > after for it in operations)

    eventually("publishers", lambda: all(has("write", it.published) for it in clients))
    eventually("bucket reads", lambda: all(has("read", it.bucket) for it in clients))
    eventually("bucket writes", lambda: any(has("write", it.bucket) for it in clients))
    eventually("workers", lambda: any(it.pulled and it.pulled[-1][0] > after for it in clients))


def inject(cluster: Cluster, fault: str, clients: list[Client]) -> float:
    """Returns the duration of the slowest publish at a healthy member."""
    slowest = 0.0
    await_progress(clients, 0)
    for port in PORTS:
        healthy, began = [it for it in clients if it.port != port], time.monotonic()
        with getattr(cluster, fault)(port):
            since = time.monotonic()
            await_progress(healthy, FAULT_SECONDS)
            assert clients[PORTS.index(port)].published[-1].began < since + 1, "the fault had no effect"
        await_progress(clients, 1)
        published = itertools.chain.from_iterable(it.published for it in healthy)
        slowest = max(slowest, *(it.ended - it.began for it in published if it.ended > began))
    return slowest


def is_drained() -> bool:
    info = call("CONSUMER.INFO.S.workers")
    return (info.get("num_pending"), info.get("num_ack_pending")) == (0, 0)


@pytest.mark.parametrize("fault", ["killed", "paused", "partitioned"])
def test_history_is_linearizable(fault: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    clients = [Client(port) for port in PORTS]
    stop, stop_workers = threading.Event(), threading.Event()
    with Cluster(CANDIDATE, tmp_path, PORTS) as cluster, ThreadPoolExecutor(4 * len(PORTS)) as pool:
        cluster.await_ready()
        # The bucket's history is unlimited, so that it shows each write whose outcome was unknown.
        for name, subject in ("S", "s.*"), ("KV_B", "$KV.B.>"):
            config: Json = {"name": name, "subjects": [subject], "num_replicas": 3, "allow_direct": True}
            create(f"STREAM.CREATE.{name}", config | {"duplicate_window": 600 * SECOND})
        create_consumer("S", "workers", ack_policy="explicit", ack_wait=2 * SECOND)
        workers = [pool.submit(it.repeat, it.work, stop_workers) for it in clients]
        others = [
            pool.submit(it.repeat, action, stop)
            for it in clients
            for action in (it.publish, it.read, it.compare_and_set)
        ]
        try:
            slowest = inject(cluster, fault, clients)
            stop.set()
            for task in others:
                task.result()
            messages, revisions = read_stream("S"), read_stream("KV_B")
            eventually("an empty backlog", is_drained)
        finally:
            stop.set()
            stop_workers.set()
            for task in workers + others:
                task.result()
    with capsys.disabled():
        print(
            f"\n{fault}: {len(messages)} messages, {len(revisions)} revisions, longest pause {slowest:.2f} s"
        )
    check([it for client in clients for it in (*client.published, client.in_flight) if it], messages)
    assert {it for client in clients for it in client.processed} >= set(enumerate(messages, 1))
    check([it for client in clients for it in client.bucket], revisions)
    for one, other in itertools.product(clients, clients):
        repeated = [value for began, value in one.pulled if other.confirmed.get(value, began) < began]
        assert not repeated, "delivered after a confirmed acknowledgement"


@pytest.mark.parametrize(
    ("second", "stored", "error"),
    [
        (Operation("read", 4, 5, "a", 1), "aa", "twice"),
        (Operation("write", 4, 5, "b", 2), "a", "lost"),
        (Operation("write", 0, 1, "b", 2), "ab", "out of order"),
        (Operation("read", 4, 5, "", 0), "a", "stale"),
        (Operation("unknown", 4, 5, "b", expected=0), "ab", "stored at 2"),
        (Operation("conflict", 4, 5, "b", expected=1), "ab", "refused"),
        (Operation("conflict", 4, 5, "b", expected=1), "a", "no conflict"),
    ],
)
def test_check_finds_anomalies(second: Operation, stored: str, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        check([Operation("write", 2, 3, "a", 1), second], list(stored))
