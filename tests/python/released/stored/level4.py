"""A secure cluster: its policy and credentials, TTLs, scripts, ordered jobs, the outbox and a feed."""

import hashlib

from cluster import Cluster
from content import Listing, each, only
from sandbox import eventually_equal

from . import PHASES, credentials

READS_BY_DATABASE = {
    1: ["DBSIZE", "GET r:plain", "PEXPIRETIME r:plain", "LRANGE r:list 0 -1"],
    15: ["DBSIZE", "ZRANGE r:ranks 0 -1 WITHSCORES"],
    # Last, so that it stays selected.
    0: ["GET r:plain", "HGET r:scripted early", "HGET r:scripted late", "PFCOUNT r:visitors", "GET r:often"],
}
RELAYED_TOPICS = ("receipts", "user-changes", "mails")


def portable(cluster: Cluster) -> Listing:
    for database, lines in READS_BY_DATABASE.items():
        cluster.redis("SELECT", database)
        yield f"database {database}", {line: cluster.redis(line) for line in lines}
    for prefix in "balance/", "invoices/", "session/", "users/":
        yield f"keys of {prefix}", each(cluster.rows(f"kv list {prefix}"), "key value expires_at")
    for topic in "jobs.early", "jobs.late", *RELAYED_TOPICS:
        yield f"records of {topic}", each(cluster.rows(f"log read {topic}"), "key value headers")
    for topic in "jobs.early", "jobs.late":
        group = cluster.http(f"/v1/topics/{topic}/groups/clerks")
        yield f"consumer group of {topic}", only(group, "name lag options policy")
        dead = cluster.rows(f"log groups inspect {topic} clerks --all")
        yield f"dead letters of {topic}", each(dead, "offset tries key value headers")
    yield "scheduled", each(cluster.rows("log scheduled list mails --records"), "id due key value headers")
    yield "feeds", each(cluster.rows("kv feed list"), "name prefix topic")
    yield "outbox", each(cluster.rows("kv outbox missing"), "key value headers")
    yield "records of large", cluster.values("log read large")
    # These are found through the pages of the index.
    for offset in range(0, 1700, 211):
        page = cluster.http(f"/v1/topics/large/records?from={offset}&limit=1")
        yield f"record {offset} of large", page["records"][0]["value"]
    policy = cluster.policy()
    yield "policy", only(policy, "enforced rules quotas revoked_keys")
    yield "clients", only(policy["identities"], "billing former tester")


def local(cluster: Cluster) -> Listing:
    policy = cluster.policy()
    yield "admitted by tokens", only(policy["identities"], "n1 n2 n3 till")
    yield "join tokens", policy["join_tokens"]
    changes = [row for row in cluster.rows("access audit") if row["event"] == "changed"]
    yield "audit", each(changes[:20], "revision time")
    for phase in PHASES:
        script = f"return redis.call('GET', KEYS[1]) .. ' {phase}'"
        digest = hashlib.sha1(script.encode()).hexdigest()
        yield f"script {phase}", cluster.redis(f"EVALSHA {digest} 1 r:plain")
    yield "notifications", cluster.redis("CONFIG GET notify-keyspace-events")
    yield "eviction", cluster.row("kv state")["eviction"]
    for topic in RELAYED_TOPICS:
        yield f"offsets of {topic}", each(cluster.rows(f"log read {topic}"), "offset timestamp")


def use_portable(cluster: Cluster) -> None:
    # The dead letter still blocks its key, and comes first when it is requeued.
    for topic in "jobs.early", "jobs.late":
        assert cluster.values(f"log consume {topic} clerks --count 1") == ["job 4"]
        cluster.run_confirmed(f"log groups requeue {topic} clerks --all")
        assert cluster.values(f"log consume {topic} clerks --count 2") == ["job 1", "job 3"]

    cluster.run("log create missing")
    eventually_equal(lambda: cluster.values("log read missing"), ["early", "late"], "the outbox delivers")
    cluster.run("kv set users/next new")
    eventually_equal(lambda: cluster.values("log read user-changes")[4:], ["new"], "the feed continues")

    scheduled = cluster.row("log scheduled list mails")
    cluster.run_confirmed(f"log scheduled cancel mails {scheduled['id']}")
    cluster.run_confirmed("log trim large --before 700")
    assert cluster.row("log read large")["value"].startswith("00700")

    credentials.assert_bearers_keep_their_rights(cluster)
    exceeds_quota = "x" * 70_000
    assert not credentials.bearer_may(cluster, "billing.bearer", "SET invoices/2", exceeds_quota)
    assert cluster.jetstream.client.is_connected


def use_local(cluster: Cluster) -> None:
    for delivery in (cluster.folder / "processed").read_text().split():
        assert cluster.transact({"add": "balance/ada", "by": 5}, {"ack": delivery})["already_processed"]
    eventually_equal(
        lambda: cluster.values("log read noise.due"), ["meanwhile"], "due while the members were down"
    )
    credentials.assert_keys_keep_their_rights(cluster, "billing.key", "till.key")
    cluster.run("kv set load/1 x", token="orders.token")
    for token in "revoked.token", "used.token":
        cluster.assert_refused("status --key-file other.key --timeout 2s", token)


def assert_acknowledged(cluster: Cluster, receipts: list[str]) -> None:
    count = int(cluster.redis("GET noise"))
    assert count >= len(receipts)
    eventually_equal(lambda: len(cluster.rows("log read noise")), count, "each transaction appends once")
