"""Packed and long collections, queues, changed consumer groups, idempotency keys and rotated credentials."""

import json
from typing import Any

import pytest
from cluster import Cluster, HttpError, Redis
from content import Listing, each, only, pairs
from sandbox import eventually, eventually_equal

from . import PHASES, credentials

# A queue discards its finished records at any time.
FINISHED = ("job 0", "job 2")
# The start of `former.key`. Tokens and temporary keys leave the list of revoked keys with time.
REVOKED_KEY = "5f63e04a"


def collections(redis: Redis, key: str) -> dict[str, Any]:
    return {
        "hash": sorted(pairs(redis(f"HGETALL {key}:hash"))),
        "list": redis(f"LRANGE {key}:list 0 -1"),
        "set": sorted(redis(f"SMEMBERS {key}:set")),
        "expiry of the set": redis(f"PEXPIRETIME {key}:set"),
        "sorted set": redis(f"ZRANGE {key}:zset 0 -1 WITHSCORES"),
        "scores in a range": redis(f"ZCOUNT {key}:zset -1 0"),
    }


def queue(cluster: Cluster, topic: str) -> Listing:
    records = [row for row in cluster.rows(f"log read {topic}") if row["value"] not in FINISHED]
    yield f"records of {topic}", each(records, "key value headers")
    yield (
        f"queue {topic}",
        only(cluster.row(f"log queue status {topic}"), "until_consumed rejects_when_full is_full"),
    )
    yield (
        f"consumer group of {topic}",
        only(cluster.http(f"/v1/topics/{topic}/groups/clerks"), "lag options policy"),
    )


def portable(cluster: Cluster) -> Listing:
    redis = cluster.redis
    for phase in PHASES:
        for form in "packed", "rows", "long":
            yield f"{form} collections, {phase}", collections(redis, f"r:{phase}:{form}")
        yield f"string in chunks, {phase}", redis(f"GET r:{phase}:chunks")
        yield f"bits in chunks, {phase}", redis(f"BITCOUNT r:{phase}:chunks")
        for name in "jobs", "full", "moved":
            yield from queue(cluster, f"{name}.{phase}")
        dead = cluster.rows(f"log groups inspect jobs.{phase} clerks --all")
        yield f"dead letters, {phase}", each(dead, "tries key value")
    yield "strings", redis("MGET r:spooled r:often:15")
    for prefix in "balance/", "config/", "invoices/", "merged/":
        yield f"keys of {prefix}", [(row["key"], row["value"]) for row in cluster.rows(f"kv list {prefix}")]
    yield "scheduled by transactions", scheduled_surveys(cluster)
    yield "rules", cluster.policy("--rules")
    yield "clients", only(cluster.policy()["identities"], "billing tester")


def scheduled_surveys(cluster: Cluster) -> list[Any]:
    return [row for row in cluster.rows("kv outbox --scheduled") if row["topic"] == "surveys"]


def local(cluster: Cluster) -> Listing:
    policy = cluster.policy()
    yield "members", only(policy["identities"], "n1 n2 n3")
    yield "join tokens", policy["join_tokens"]
    yield "revoked key", [key for key in policy["revoked_keys"] if key.startswith(REVOKED_KEY)]
    yield "revisions of merged writes", [row["revision"] for row in cluster.rows("kv list merged/")]
    for phase in PHASES:
        yield f"holders of jobs.{phase}", cluster.row(f"log queue status jobs.{phase}")["held_by"]


def use_portable(cluster: Cluster) -> None:
    for phase in PHASES:
        use_queues(cluster, phase)
        edit_collections(cluster.redis, f"r:{phase}")
    cluster.run_confirmed("kv outbox surveys --discard-scheduled")
    assert scheduled_surveys(cluster) == []
    change_policy(cluster)


def use_queues(cluster: Cluster, phase: str) -> None:
    jobs = f"jobs.{phase}"
    full = f"full.{phase}"

    def poll(group: str) -> Any:
        return cluster.http(f"/v1/topics/{jobs}/groups/{group}/deliveries?member=ada&wait=100ms", "POST")

    assert poll("clerks")["records"] == [], "the consumer group is paused"
    with pytest.raises(HttpError, match=r"^404"):
        poll("gone")
    cluster.run(f"log groups resume {jobs} clerks")
    assert cluster.values(f"log consume {jobs} clerks --count 1") == ["job 4"]
    cluster.run_confirmed(f"log groups requeue {jobs} clerks --all")
    assert cluster.values(f"log consume {jobs} clerks --count 2") == ["job 1", "job 3"]
    eventually_equal(lambda: cluster.rows(f"log read {jobs}"), [], "a queue discards finished records")

    cluster.assert_refused(f"log append {full} three")
    assert cluster.values(f"log consume {full} clerks --count 2") == ["one", "two"]
    eventually(lambda: cluster.run(f"log append {full} three"))
    assert cluster.values(f"log consume moved.{phase} clerks --count 2") == ["one", "two"]


def edit_collections(redis: Redis, key: str) -> None:
    assert redis(f"SADD {key}:packed:set", *range(200)) == 199
    assert redis(f"SCARD {key}:packed:set") == 203
    assert redis(f"ZADD {key}:rows:zset -999 m7") == 0
    assert redis(f"ZPOPMIN {key}:rows:zset 2")[::2] == ["m7", "m299"]
    assert redis(f"HDEL {key}:long:hash", "y" * 70_000) == 1
    assert redis(f"ZRANK {key}:long:zset", "x" * 5000) == 2
    assert redis(f"SETBIT {key}:chunks 800000 0") == 1
    assert redis(f"APPEND {key}:chunks !") == 100_005


def change_policy(cluster: Cluster) -> None:
    """The stored rules file still applies, and a file with a revoked token does not revive it."""
    cluster.run_confirmed("access withdraw billing read invoices/")
    cluster.run_confirmed("access apply rules.json")
    outdated = json.loads((cluster.folder / "outdated.json").read_text())
    policy = cluster.policy()
    policy["identities"]["billing"]["tokens"] |= outdated["identities"]["billing"]["tokens"]
    (cluster.folder / "reviving.json").write_text(json.dumps(policy))
    # It may be refused, or applied without the token.
    cluster.attempt("access apply reviving.json")
    eventually(lambda: credentials.assert_bearers_keep_their_rights(cluster))
    assert credentials.bearer_may(cluster, "retiring.bearer", "GET invoices/1")


def use_local(cluster: Cluster) -> None:
    created = cluster.row("kv list config/mode")["created"]
    assert cluster.values(f"kv get config/mode --revision {created}") == ["first"], "displaced history"
    for delivery in (cluster.folder / "processed").read_text().split():
        assert cluster.transact({"add": "balance/ada", "by": 5}, {"ack": delivery})["already_processed"]
    for phase in PHASES:
        cluster.transact({"add": "balance/bob", "by": 1}, idempotency_key=phase)
    assert cluster.redis("GET balance/bob") == "2", "the idempotency keys are remembered"
    eventually_equal(
        lambda: cluster.values("log read noise.due"), ["meanwhile"], "due while the members were down"
    )
    credentials.assert_keys_keep_their_rights(cluster, "billing.key")
    cluster.run("kv get invoices/1", token="till.token")
    cluster.assert_refused("kv get invoices/1 --timeout 2s", token="revoked.token")


def assert_acknowledged(cluster: Cluster, receipts: list[str]) -> None:
    assert int(cluster.redis("GET noise")) >= max(map(int, receipts))
    assert cluster.redis("GET noise:spooled") == "done", "a snapshot was taken during this transaction"
