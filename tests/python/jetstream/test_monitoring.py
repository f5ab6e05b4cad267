"""The monitoring routes, as KEDA's `nats-jetstream` scaler and the Prometheus exporter read them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from comparison import differences
from servers import CANDIDATE, DEADLINE, Cluster, eventually, http_port
from wire import Connection, Json
from workload import HOUR

pytestmark = pytest.mark.skipif(CANDIDATE != "zmesh", reason="each nats-server reports only its replicas")

ORACLE_PORT, SINGLE_PORT = 4220, 4224
PORTS = [4221, 4222, 4223]
KEDA = "/jsz?acc=%24G&config=true&consumers=true"
EXPORTER = "/jsz?consumers=true&config=true&raft=true"
REPORTS = [KEDA, EXPORTER, "/jsz", "/jsz?accounts=true", "/jsz?streams=true"]
PROBES = ["/healthz", "/healthz?js-enabled-only=true", "/healthz?js-server-only=true"]
# The fields that either tool reads, without those that name a server or are documented as missing.
READ = {"account_details", "stream_detail", "consumer_detail", "state", "config", "delivered", "ack_floor"}
READ |= {"id", "name", "description", "disabled", "streams", "consumers", "memory", "storage"}
READ |= {"messages", "bytes", "first_seq", "last_seq", "consumer_count", "num_subjects"}
READ |= {"max_bytes", "max_msgs", "consumer_seq", "stream_seq", "last_active"}
READ |= {"num_pending", "num_ack_pending", "num_redelivered", "num_waiting"}
TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")


def get(port: int, path: str, token: str = "") -> tuple[int, bytes]:
    connection = HTTPConnection("127.0.0.1", http_port(port), DEADLINE)
    try:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def report(port: int, path: str, token: str = "") -> Json:
    """Raises an error that `eventually` tolerates."""
    status, body = get(port, path, token)
    if status != 200:
        raise ConnectionError(f"{path}: {status} {body!r}")
    return json.loads(body)


def streams(port: int, token: str = "") -> Json:
    (account,) = report(port, KEDA, token)["account_details"]
    return {it["name"]: it for it in account.get("stream_detail", [])}


def numbers(value: Any) -> Any:
    """Keeps what the tools read. Go decodes an absent field as zero, and a time only has to exist."""
    if isinstance(value, list):
        return {it["name"]: numbers(it) for it in value}
    if isinstance(value, dict):
        read = READ | {"ts"} if "ack_floor" in value else READ
        return {name: kept for name, it in value.items() if name in read and (kept := numbers(it))}
    return bool(TIME.fullmatch(str(value))) or value


def types(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    yield path, "time" if isinstance(value, str) and TIME.fullmatch(value) else type(value).__name__
    if isinstance(value, dict):
        for name, it in value.items():
            yield from types(it, f"{path}.{name}")
    elif isinstance(value, list):
        for it in value:
            yield from types(it, f"{path}[]")


def populate(port: int, token: str | None = None, replicas: int = 1) -> None:
    """Leaves messages that are finished, unacknowledged, redelivered and undelivered."""
    with Connection(port, 30, token) as client:
        for name, config in {
            "Jobs": {"retention": "workqueue", "max_bytes": 10**6},
            "Events": {"max_msgs": 15, "storage": "memory"},
        }.items():
            stream = {"name": name, "subjects": [f"{name}.*"], "num_replicas": replicas}
            client.succeed(f"STREAM.CREATE.{name}", stream | config)
            for number in range(20):
                assert "error" not in client.request(f"{name}.{'aab'[number % 3]}", "data").json()
            for word in "ab":
                consumer = {"durable_name": word, "filter_subject": f"{name}.{word}", "description": "text"}
                consumer_config = consumer | {"ack_policy": "explicit", "ack_wait": HOUR}
                client.succeed(
                    f"CONSUMER.CREATE.{name}.{word}", {"stream_name": name, "config": consumer_config}
                )
            for verdict in "+ACK", "+ACK", "+WPI", "-NAK", "+WPI":
                client.request(client.request(f"$JS.API.CONSUMER.MSG.NEXT.{name}.a").reply, verdict)
        client.succeed("STREAM.CREATE.Empty", {"name": "Empty", "num_replicas": replicas})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("monitoring")
    with (
        Cluster("nats-server", directory, [ORACLE_PORT]) as oracle,
        Cluster("zmesh", directory, PORTS) as cluster,
    ):
        for it in oracle, cluster:
            it.await_ready()
            populate(it.ports[0])
        yield cluster


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("path", REPORTS)
def test_each_member_reports_the_numbers_of_nats_server(path: str) -> None:
    expected = numbers(report(ORACLE_PORT, path))
    for port in PORTS:
        actual = report(port, path)
        assert list(differences("", expected, numbers(actual))) == []
        assert actual["meta_cluster"].get("cluster_size", 0) <= 1


@pytest.mark.usefixtures("cluster")
def test_each_member_is_healthy() -> None:
    for path in PROBES:
        assert [report(it, path) for it in PORTS] == [report(ORACLE_PORT, path)] * len(PORTS)


@pytest.mark.usefixtures("cluster")
def test_fields_have_the_types_of_nats_server(tmp_path: Path) -> None:
    """A cluster of nats-server has the fields about replication. Go ignores unknown fields."""
    with Cluster("nats-server", tmp_path, [4231, 4232, 4233]) as oracle:
        oracle.await_ready()
        eventually("all peers", lambda: all(get(it, "/healthz")[0] == 200 for it in oracle.ports))
        populate(oracle.ports[0], replicas=3)
        for path in EXPORTER, "/varz":
            expected = dict(pair for port in oracle.ports for pair in types(report(port, path)))
            actual = set(types(report(PORTS[0], path)))
            print("unknown:", sorted(it for it in actual if it[0] not in expected))
            assert [(name, it) for name, it in actual if expected.get(name, it) != it] == []


@pytest.mark.usefixtures("cluster")
def test_varz_counts_messages_like_nats_server() -> None:
    def growth(port: int) -> list[int]:
        before = report(port, "/varz")
        with Connection(port) as client:
            client.subscribe("echo")
            for _ in range(10):
                client.publish("echo", "", "data")
                client.receive()
            client.drain()
            after = report(port, "/varz")
        return [
            after[it] - before[it]
            for it in ("in_msgs", "in_bytes", "out_msgs", "out_bytes", "total_connections")
        ]

    assert growth(PORTS[0]) == growth(ORACLE_PORT)


def has_true_leaders(cluster: Cluster, offline: list[str]) -> bool:
    """Compares all descriptions at the running members with `zmesh status`."""
    members = {f"n{it}" for it in PORTS}
    leaders = {
        f"log{number}": it["leader"]
        for number, it in enumerate(json.loads(cluster.zmesh("status", "--json"))["log"])
    }
    described = []
    for port in (it for it in PORTS if f"n{it}" not in offline):
        assert report(port, "/varz")["server_name"] == f"n{port}"
        for stream in streams(port).values():
            described += [stream, *stream.get("consumer_detail", [])]
        with Connection(port, 30) as client:
            described += [client.call(it) for it in ("STREAM.INFO.Jobs", "CONSUMER.INFO.Jobs.a")]
    for it in (description.get("cluster", {}) for description in described):
        leader = leaders.get(it.get("raft_group"))
        replicas = {one["name"]: (one["current"], one["offline"]) for one in it.get("replicas", [])}
        expected = {name: (name not in offline, name in offline) for name in members - {leader}}
        if it.get("leader") != leader or replicas != expected:
            return False
    return True


def test_numbers_and_leaders_after_a_kill_of_the_leader(cluster: Cluster) -> None:
    eventually("the leaders", lambda: has_true_leaders(cluster, []))
    before, leader = numbers(report(PORTS[0], KEDA)), streams(PORTS[0])["Jobs"]["cluster"]["leader"]
    with cluster.killed(int(leader[1:])):
        eventually("the new leaders", lambda: has_true_leaders(cluster, [leader]))
        for port in (it for it in PORTS if f"n{it}" != leader):
            assert list(differences("", before, numbers(report(port, KEDA)))) == []
    cluster.await_ready()
    eventually("the return of the member", lambda: has_true_leaders(cluster, []))
    assert all(numbers(report(it, KEDA)) == before for it in PORTS)


def test_descriptions_name_the_successor_of_a_silent_leader(cluster: Cluster) -> None:
    """The successor has answered the request, so the port knows it."""
    eventually("the leaders", lambda: has_true_leaders(cluster, []))
    silent = streams(PORTS[0])["Jobs"]["cluster"]["leader"]
    others = [it for it in PORTS if f"n{it}" != silent]
    with cluster.paused(int(silent[1:])), Connection(others[0], 30) as client:
        eventually("the election", lambda: "error" not in client.call("STREAM.INFO.Jobs"))
        described = client.succeed("STREAM.INFO.Jobs")["cluster"]
    cluster.await_ready()
    assert described.get("leader") in [f"n{it}" for it in others]


def test_member_without_a_majority_is_alive_but_unhealthy(cluster: Cluster) -> None:
    with cluster.killed(PORTS[1]), cluster.killed(PORTS[2]):
        eventually("the failed probe", lambda: get(PORTS[0], PROBES[0])[0] == 503)
        assert json.loads(get(PORTS[0], PROBES[0])[1])["status"] == "unavailable"
        assert [get(PORTS[0], it)[0] for it in ("/varz", *PROBES[1:])] == [200, 200, 200]
    cluster.await_ready()


def test_exporter_reads_no_false_zeros_without_a_majority(cluster: Cluster) -> None:
    """It ignores the status, and skips a server only if the body does not decode."""
    expected = report(PORTS[0], EXPORTER)["streams"]
    with cluster.killed(PORTS[1]), cluster.killed(PORTS[2]):
        _, body = get(PORTS[0], EXPORTER)
    cluster.await_ready()
    assert not body.startswith(b"{") or json.loads(body).get("streams", 0) == expected, body


@pytest.mark.parametrize("is_open", [False, True])
def test_tokens_and_policy_restrict_the_reports(tmp_path: Path, is_open: bool) -> None:
    flags = ["--require-tokens", *["--nats-open-monitoring"] * is_open]
    with Cluster("zmesh", tmp_path, [SINGLE_PORT], *flags) as cluster:

        def add(name: str, role: str, *rule: str) -> str:
            cluster.zmesh("access", "add", name, f"--role={role}")
            if rule:
                cluster.zmesh("access", "grant", name, *rule)
            return cluster.zmesh("access", "token", "issue", name)

        def visible(token: str) -> dict[str, int]:
            return {
                name: len(it.get("consumer_detail", [])) for name, it in streams(SINGLE_PORT, token).items()
            }

        worker, producer = (
            add("worker", "client", "consume", "Jobs"),
            add("producer", "client", "append", "Events"),
        )
        admin = add("admin", "admin")
        cluster.await_ready(admin)
        populate(SINGLE_PORT, admin)
        for path in PROBES:
            assert get(SINGLE_PORT, path)[0] == 200
        for path in KEDA, "/varz":
            assert get(SINGLE_PORT, path)[0] == (200 if is_open else 401)
            assert get(SINGLE_PORT, path, "mistyped")[0] == 401
        for path in "/metrics", "/v1/status", "/v1/topics", "/v1/keys/key", "/v1/whoami", "/v1/access":
            assert get(SINGLE_PORT, path)[0] == 401, path

        cluster.zmesh("access", "enforce", "on")
        eventually("the policy", lambda: visible(worker) == {"Jobs": 2})
        assert visible(producer) == {"Events": 0}
        assert visible(admin) == {"Empty": 0, "Events": 2, "Jobs": 2}
        totals = report(SINGLE_PORT, "/jsz", producer)
        assert (totals["streams"], totals["messages"]) == (1, 15)
        if is_open:
            assert visible("") == {}
            cluster.zmesh("access", "grant", "anonymous-http", "consume", "Jobs", "--force=anonymous-http")
            eventually("the rule", lambda: visible("") == {"Jobs": 2})
            assert get(SINGLE_PORT, "/v1/topics/Jobs")[0] == 401


def test_reports_cover_many_streams(cluster: Cluster) -> None:
    names = [f"Many{it}" for it in range(500)]
    with Connection(PORTS[0], DEADLINE) as client:
        before, replies = client.succeed("INFO")["streams"], client.subscribe()
        for name in names:
            client.publish(f"$JS.API.STREAM.CREATE.{name}", replies, {"name": name})
        assert [it for _ in names if "error" in (it := client.receive().json())] == []
        assert client.succeed("INFO")["streams"] == before + len(names)
    for port in PORTS:
        assert report(port, "/jsz")["streams"] == before + len(names)
        assert streams(port).keys() >= set(names)
