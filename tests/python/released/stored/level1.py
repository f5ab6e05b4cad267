"""Keys with history and leases; plain, trimmed, limited and compacted topics; cursors; consumer groups."""

from typing import Any

from cluster import Cluster
from content import Listing

# The records of `sized` expire after 300 days, so they depend on the date.
UNLISTED_TOPICS = ("noise", "sized")


def compacted(records: list[Any]) -> list[Any]:
    """What is left when compaction has finished: the last record of each key, unless it is a tombstone."""
    last = {record["key"]: record for record in records}
    return [record for record in records if last[record["key"]] is record and record["value"]]


def portable(cluster: Cluster) -> Listing:
    topics: list[tuple[Any, list[Any]]] = []
    for row in cluster.rows("dump"):
        if "key" in row and row["key"]["key"] != "noise":
            yield f"dumped key {row['key']['key']}", row["key"]
        elif "topic" in row:
            topics.append((row["topic"], []))
        elif "record" in row:
            _, records = topics[-1]
            records.append(row["record"])
    for topic, records in topics:
        name = topic["name"]
        if name != "noise":
            yield f"dumped topic {name}", topic
        if name not in UNLISTED_TOPICS:
            yield f"dumped records of {name}", compacted(records) if "compaction" in topic else records


def local(cluster: Cluster) -> Listing:
    for row in cluster.rows("kv list"):
        if row["key"] != "noise":
            yield f"key {row['key']}", row
    for line in "kv lease list", "kv history colour", "kv history gone":
        yield line, cluster.rows(line)
    yield "limits of the store", cluster.row("kv state")["limits"]
    for topic in cluster.rows("log topics"):
        if topic["topic"] not in UNLISTED_TOPICS:
            yield from local_topic(cluster, topic)


def local_topic(cluster: Cluster, topic: Any) -> Listing:
    name = topic["topic"]
    records = cluster.rows(f"log read {name}")
    if topic["options"]["compaction"]:
        del topic["bytes"]
        records = compacted(records)
    yield f"topic {name}", topic
    yield f"records of {name}", records
    yield f"cursors of {name}", cluster.rows(f"log cursors list {name}")
    for group in cluster.rows(f"log groups list {name}"):
        for command in "show", "dead":
            line = f"log groups {command} {name} {group['name']}"
            yield line, cluster.rows(line)


def use_portable(cluster: Cluster) -> None:
    assert cluster.row("kv add counter")["number"] == 8
    cluster.run("kv set colour white --if-value violet")
    cluster.run("log append plain 301")
    assert cluster.values("log read plain")[-2:] == ["300", "301"]


def use_local(cluster: Cluster) -> None:
    assert cluster.values("log consume plain auditors --count 2") == ["101", "102"]


def assert_acknowledged(cluster: Cluster, receipts: list[str]) -> None:
    assert int(cluster.row("kv get noise")["value"]) >= int(receipts[-1])
