"""Results, periodic jobs, JetStream's streams, buckets and objects, subject indexes and lists with gaps."""

import base64
import hashlib
import json
from typing import Any

import pytest
import redis
from cluster import Cluster
from content import Listing, each, only
from jetstream import JetStream
from sandbox import eventually_equal

from . import PHASES

JOBS = ("May", "bytes", "none", "never", "buried", "postponed", "June")
STREAMS = ("ORDERS", "WORK", "INTEREST", "SEALED", "KV", "OBJ")
PERIODIC_FIELDS = "name timing skip_overlap key value headers"
BINARY_MESSAGE = "\xff\0"
STREAM_IS_SEALED = 10109


def job(cluster: Cluster, phase: str, name: str, query: str = "") -> Any:
    job_id = cluster.redis(f"GET ids/{phase}/{name}")
    return cluster.http(f"/v1/topics/reports.{phase}/jobs/{job_id}{query}")


def periodic_jobs(cluster: Cluster, topic: str) -> list[Any]:
    path = f"/v1/topics/{topic}/periodic"
    return [cluster.http(f"{path}/{listed['name']}") for listed in cluster.http(path)["periodic"]]


def without_server_metadata(described: Any) -> Any:
    metadata = described["config"].get("metadata", {})
    own = {name: value for name, value in metadata.items() if not name.startswith("_nats")}
    return described | {"config": described["config"] | {"metadata": own}}


def stream(jetstream: JetStream, name: str) -> Listing:
    info = jetstream.api(f"STREAM.INFO.{name}", deleted_details=True, subjects_filter=">")
    yield f"stream {name}", only(without_server_metadata(info), "config created state")
    state = info["state"]
    for sequence in range(state["first_seq"], state["last_seq"] + 1):
        if sequence not in state.get("deleted", []):
            yield f"message {sequence} of {name}", jetstream.message(name, seq=sequence)
    for consumer in jetstream.api(f"CONSUMER.LIST.{name}")["consumers"]:
        listed = only(without_server_metadata(consumer), "created config num_pending paused")
        for position in "delivered", "ack_floor":
            listed[position] = only(consumer[position], "consumer_seq stream_seq")
        yield f"consumer {consumer['name']} of {name}", listed


def portable(cluster: Cluster) -> Listing:
    for phase in PHASES:
        for name in JOBS:
            yield f"job {name}, {phase}", job(cluster, phase, name)
        for topic in f"reports.{phase}", f"rounds.{phase}":
            yield f"records of {topic}", each(cluster.rows(f"log read {topic}"), "offset key value headers")
        yield (
            f"waiting periodic jobs, {phase}",
            each(periodic_jobs(cluster, f"rounds.{phase}"), f"{PERIODIC_FIELDS} runs"),
        )
        yield (
            f"running periodic jobs, {phase}",
            each(periodic_jobs(cluster, f"noise.{phase}"), PERIODIC_FIELDS),
        )
        for name in STREAMS:
            yield from stream(cluster.jetstream, f"{name}_{phase}")
        dead = cluster.rows(f"log groups inspect ORDERS_{phase} clerks --all")
        yield f"dead letters, {phase}", each(dead, "offset key value")
        for line in (
            f"log cursors list rounds.{phase}",
            f"log scheduled list second.{phase} --records",
            f"log subjects show prices.{phase}",
        ):
            yield line, cluster.rows(line)
        subjects = cluster.rows(f"log subjects list prices.{phase}")
        yield f"subjects, {phase}", [(row["subject"], row["records"]) for row in subjects]
        prices = each(cluster.rows(f"log read prices.{phase}"), "offset key value timestamp")
        yield f"prices, {phase}", [list(row.values()) for row in prices]
        yield f"list with a gap, {phase}", cluster.redis(f"LRANGE r:{phase}:list 0 -1")
        yield f"item after the gap, {phase}", cluster.redis(f"LINDEX r:{phase}:list 300")
    yield "strings", cluster.redis("MGET r:news paid")
    yield "client", cluster.policy()["identities"]["tester"]


def local(cluster: Cluster) -> Listing:
    yield "join tokens", cluster.policy()["join_tokens"]


def use_portable(cluster: Cluster) -> None:
    for phase in PHASES:
        finish_jobs(cluster, phase)
        use_orders(cluster, phase)
        meet_limits_of_streams(cluster.jetstream, phase)
        read_object(cluster.jetstream, phase)

        assert "duplicate" in cluster.run(f"log subjects append prices.{phase} us.tea 7 --record-id offer-1")
        assert cluster.values(f"log consume prices.{phase} america --count 1") == ["6"]

        key = f"r:{phase}:list"
        assert cluster.redis(f"LREM {key} 1 301") == 1
        assert cluster.redis(f"LINSERT {key} BEFORE 302 x") == 599
        assert cluster.redis(f"LRANGE {key} 299 301") == ["299", "x", "302"]
    with pytest.raises(redis.AuthenticationError):
        cluster.connect_redis(cluster.members[0], "replaced.bearer")


def finish_jobs(cluster: Cluster, phase: str) -> None:
    # The consumer group allows one attempt, which the postponed job has not used.
    cluster.run_confirmed(f"log groups requeue reports.{phase} builders --all")
    cluster.run(f"log consume reports.{phase} builders --count 5 -- echo done")
    for name in "postponed", "never", "June":
        assert "done" in job(cluster, phase, name, "?wait=20s")["value"]

    def has_counted_missed_runs() -> bool:
        return any("zmesh-missed" in row["headers"] for row in cluster.rows(f"log read noise.{phase}"))

    eventually_equal(has_counted_missed_runs, True, "a periodic job counts the runs that it has missed")
    assert cluster.values(f"log consume rounds.{phase} guards --count 2") == ['"round"'] * 2


def use_orders(cluster: Cluster, phase: str) -> None:
    jetstream = cluster.jetstream
    orders = f"ORDERS_{phase}"
    for sequence in 5, 6:
        repeated = jetstream.publish(f"orders_{phase}.us.tea", headers={"Nats-Msg-Id": f"order-{sequence}"})
        assert only(repeated, "duplicate seq") == {"duplicate": True, "seq": sequence}
    assert jetstream.consume(orders, "billing") == "tea 3"
    assert jetstream.consume(orders, "paused", seconds=0.3) is None

    # A dead letter blocks its subject until it is requeued.
    assert jetstream.consume(orders, "clerks") == BINARY_MESSAGE
    assert jetstream.consume(orders, "clerks", seconds=0.3) is None
    cluster.run_confirmed(f"log groups requeue {orders} clerks --all")
    assert [jetstream.consume(orders, "clerks") for _ in range(3)] == ["tea 2", "tea 3", "tea 4"]

    # The limit of the subject removes its oldest message.
    condition = {"Nats-Expected-Last-Subject-Sequence": "4"}
    assert "error" not in jetstream.publish(f"orders_{phase}.eu.tea", "tea 5", condition)
    assert jetstream.consume(orders, "billing") == "tea 5"
    assert jetstream.api(f"STREAM.INFO.{orders}")["state"]["first_seq"] == 3
    assert jetstream.receive(f"pushed.{phase}", queue_group="all") == BINARY_MESSAGE


def meet_limits_of_streams(jetstream: JetStream, phase: str) -> None:
    assert "error" not in jetstream.publish(f"work_{phase}.a", "4")
    assert "error" in jetstream.publish(f"work_{phase}.a", "5")

    assert jetstream.consume(f"INTEREST_{phase}", "b") == "2"
    info = f"STREAM.INFO.INTEREST_{phase}"
    eventually_equal(lambda: jetstream.api(info)["state"]["messages"], 0, "no consumer is interested")

    assert jetstream.publish(f"sealed_{phase}.a")["error"]["err_code"] == STREAM_IS_SEALED

    key = f"$KV.{phase}.colour"
    assert "error" in jetstream.publish(key, "black", {"Nats-Expected-Last-Subject-Sequence": "2"})
    assert "error" not in jetstream.publish(key, "black", {"Nats-Expected-Last-Subject-Sequence": "3"})


def read_object(jetstream: JetStream, phase: str) -> None:
    name = base64.urlsafe_b64encode(b"report").decode()
    described = json.loads(jetstream.message(f"OBJ_{phase}", last_by_subj=f"$O.{phase}.M.{name}")["data"])
    chunks = f"$O.{phase}.C.{described['nuid']}"
    digest = hashlib.sha256()
    sequence = 0
    for _ in range(described["chunks"]):
        chunk = jetstream.message(f"OBJ_{phase}", seq=sequence + 1, next_by_subj=chunks)
        digest.update(chunk["data"].encode("latin-1"))
        sequence = chunk["seq"]
    assert described["digest"] == f"SHA-256={base64.urlsafe_b64encode(digest.digest()).decode()}"


def use_local(cluster: Cluster) -> None:
    for phase in PHASES:
        cluster.transact({"add": "paid", "by": 1}, idempotency_key=phase)
    assert cluster.redis("GET paid") == "2", "an idempotency key outlasts the token that used it"


def assert_acknowledged(cluster: Cluster, receipts: list[str]) -> None:
    for number, sequence in enumerate(receipts):
        assert cluster.jetstream.message("NOISE", seq=int(sequence))["data"] == str(number)
