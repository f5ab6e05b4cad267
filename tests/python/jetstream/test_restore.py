"""A restored dump continues as its source does."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from servers import CANDIDATE, Cluster, eventually
from wire import Connection, Json, Message, delivery

pytestmark = pytest.mark.skipif(CANDIDATE != "zmesh", reason="needs `zmesh dump`")


class Sites(NamedTuple):
    clusters: tuple[Cluster, Cluster]
    source: Connection
    target: Connection

    def dump(self, site: int) -> Path:
        path = self.clusters[site].directory / f"{site}.jsonl"
        self.clusters[site].zmesh("dump", str(path))
        return path

    def restore(self) -> None:
        self.clusters[1].zmesh("restore", str(self.dump(0)))


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Sites]:
    one, other = (Cluster("zmesh", tmp_path, [port], "--log-groups=1") for port in (4301, 4302))
    with one, other:
        one.await_ready()
        other.await_ready()
        with Connection(4301) as source, Connection(4302) as target:
            yield Sites((one, other), source, target)


def create_stream(site: Connection, **config: object) -> None:
    site.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"]} | config)


def create_consumer(site: Connection, name: str, **config: object) -> None:
    usual = {"durable_name": name, "ack_policy": "explicit", "ack_wait": 600 * 10**9}
    site.succeed(f"CONSUMER.CREATE.S.{name}", {"stream_name": "S", "config": usual | config})


def pull(site: Connection, name: str) -> Message:
    return site.request(f"$JS.API.CONSUMER.MSG.NEXT.S.{name}", {"batch": 1, "no_wait": True})


def drain(site: Connection, name: str) -> Iterator[dict[str, int]]:
    while not (message := pull(site, name)).status:
        site.request(message.reply, "+ACK")
        yield delivery(message)


def info(site: Connection, method: str) -> Json:
    return site.succeed(method) | {"ts": None, "cluster": None}


def test_messages_beyond_a_lowered_limit_are_kept(sites: Sites) -> None:
    _, source, target = sites
    create_stream(source, discard="new")
    for size in (1, 1_000, 1):
        source.request("s.a", "x" * size)
    source.succeed("STREAM.UPDATE.S", {"name": "S", "subjects": ["s.>"], "discard": "new", "max_bytes": 100})
    sites.restore()
    assert info(target, "STREAM.INFO.S") == info(source, "STREAM.INFO.S")


@pytest.mark.parametrize("cursor", ["_mirror", "_restoring"])
def test_stream_cannot_be_configured_during_a_restore(sites: Sites, cursor: str) -> None:
    """Its retention would remove the messages whose consumers are not restored yet."""
    clusters, _, target = sites
    create_stream(target)
    target.request("s.a", "job")
    clusters[1].zmesh("log", "cursors", "set", "S", cursor, "0")
    config = {"name": "S", "subjects": ["s.>"], "retention": "interest"}
    for method in ("CREATE", "UPDATE"):
        assert target.call(f"STREAM.{method}.S", config).get("error", {}).get("err_code") == 10008
    assert target.succeed("STREAM.INFO.S")["state"]["messages"] == 1
    clusters[1].zmesh("log", "cursors", "clear", "S", cursor)
    target.succeed("STREAM.UPDATE.S", config)


def test_work_queue_gets_no_second_consumer_during_a_restore(sites: Sites) -> None:
    clusters, source, target = sites
    create_stream(source, retention="workqueue")
    create_consumer(source, "c")
    source.request("s.a", "job")
    dump = sites.dump(0)
    # As an interrupted restore leaves it: held, and without captures.
    clusters[1].zmesh("log", "create", "S")
    clusters[1].zmesh("log", "subjects", "configure", "S")
    clusters[1].zmesh("log", "cursors", "set", "S", "_restoring", "0")
    config = {"stream_name": "S", "config": {"durable_name": "other", "ack_policy": "explicit"}}
    assert target.call("CONSUMER.CREATE.S.other", config).get("error", {}).get("err_code") == 10008
    clusters[1].zmesh("restore", str(dump), "--merge")
    assert len(list(drain(target, "c"))) == 1


def test_work_queue_remembers_its_finished_jobs(sites: Sites) -> None:
    _, source, target = sites
    create_stream(source, retention="workqueue")
    create_consumer(source, "c", filter_subject="s.done")
    for number, subject in enumerate(["s.done", "s.waits", "s.done"]):
        source.request(subject, "", {"Nats-Msg-Id": number})
    assert len(list(drain(source, "c"))) == 2
    sites.restore()
    for number in range(3):
        reply = target.request("s.done", "", {"Nats-Msg-Id": number}).json()
        assert (reply["seq"], reply.get("duplicate")) == (number + 1, True)
    assert info(target, "STREAM.INFO.S") == info(source, "STREAM.INFO.S")
    assert target.request("s.done", "", {"Nats-Expected-Last-Msg-Id": 2}).json()["seq"] == 4


def test_consumers_keep_their_positions_sequences_and_attempts(sites: Sites) -> None:
    _, source, target = sites
    create_stream(source)
    for number in range(30):
        source.request(f"s.{number % 6}")
    consumers: dict[str, Json] = {
        "each": {},
        "all": {"ack_policy": "all"},
        "filtered": {"filter_subject": "s.1"},
        "last": {"deliver_policy": "last_per_subject", "filter_subject": "s.>"},
        "new": {"deliver_policy": "new"},
        "future": {"deliver_policy": "by_start_sequence", "opt_start_seq": 50},
    }
    for name, config in consumers.items():
        create_consumer(source, name, **config)
        for verdicts in ["+ACK", "-NAK", "+ACK"], ["-NAK"]:
            for message, verdict in [(pull(source, name), it) for it in verdicts]:
                if not message.status:
                    source.request(message.reply, verdict)
    sites.restore()
    for name in consumers:
        assert info(target, f"CONSUMER.INFO.S.{name}") == info(source, f"CONSUMER.INFO.S.{name}")
        assert list(drain(target, name)) == list(drain(source, name))


def test_schedule_keeps_its_next_time(sites: Sites) -> None:
    create_stream(sites.source, allow_msg_schedules=True)
    sites.source.request("s.plan", "", {"Nats-Schedule": "@every 5s", "Nats-Schedule-Target": "s.run"})
    eventually(
        "the first run",
        lambda: info(sites.source, "STREAM.INFO.S")["state"]["messages"] > 1,
    )
    sites.restore()
    eventually(
        "the second run",
        lambda: info(sites.target, "STREAM.INFO.S")["state"]["messages"] > 2,
    )
    lines = map(json.loads, sites.dump(1).read_text().splitlines())
    planned, _, second, *_ = (line["indexed"]["time"] for line in lines if "indexed" in line)
    assert second - planned > 8_500
