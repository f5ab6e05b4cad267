"""Under a policy, JetStream needs the rights on the stream's topic, and offers no way around a rule."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest
from comparison import normalize
from servers import CANDIDATE, Cluster, eventually
from wire import Connection, Json, ProtocolError
from workload import Step, api, define_consumer

pytestmark = pytest.mark.skipif(CANDIDATE != "zmesh", reason="nats-server has no such policy")

PORT = 4222
SECRET = "confidential"
STREAM: Json = {"name": "S", "subjects": ["s.>"], "allow_direct": True}
RULES = {
    "appender": ["append S", "publish,call s.>"],
    "consumer": ["consume S", "subscribe,publish out.>"],
    "manager": ["manage S", "subscribe s.>"],
    # Every right on subjects, and none on the topic.
    "messenger": ["publish,subscribe,call >"],
    "neighbour": ["append,consume,manage T", "publish,subscribe,call t.>"],
}
PULL = api("CONSUMER.MSG.NEXT.S.A", {"no_wait": True})
OPERATIONS = [
    ("appender", Step("s.a", "data")),
    ("consumer", api("STREAM.MSG.GET.S", {"seq": 1})),
    ("consumer", api("DIRECT.GET.S", {"seq": 1})),
    ("consumer", api("DIRECT.GET.S.s.a")),
    ("consumer", PULL),
    ("consumer", define_consumer("B", {})),
    ("manager", api("CONSUMER.DELETE.S.A")),
    ("manager", api("STREAM.UPDATE.S", STREAM | {"max_msgs": 5})),
    ("manager", api("STREAM.MSG.DELETE.S", {"seq": 1, "no_erase": True})),
    ("manager", api("STREAM.PURGE.S")),
    ("manager", api("STREAM.DELETE.S")),
]


class Users:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.tokens: dict[str, str] = {}
        self.connections = ExitStack()

    def add(self, name: str, rules: list[str], role: str = "client") -> None:
        self.cluster.zmesh("access", "add", name, f"--role={role}")
        for rule in rules:
            self.cluster.zmesh("access", "grant", name, *rule.split())
        self.tokens[name] = self.cluster.zmesh("access", "token", "issue", name)

    def connect(self, name: str) -> Connection:
        return self.connections.enter_context(Connection(PORT, token=self.tokens[name]))

    def listen(self, name: str, subject: str) -> Connection:
        connection = self.connect(name)
        connection.subscribe(subject)
        return connection

    def may(self, name: str, step: Step) -> bool:
        """A refusal must be explicit: a timeout fails the test."""
        with suppress(ProtocolError):
            reply = self.connect(name).request(*step)
            return not reply.status and '"error"' not in reply.data
        return False

    def state(self) -> list[Json]:
        admin = self.connect("admin")
        return [normalize(admin.call(it)) for it in ("STREAM.INFO.S", "CONSUMER.INFO.S.A")]


@pytest.fixture(scope="module")
def enforced(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Users]:
    with Cluster("zmesh", tmp_path_factory.mktemp("rights"), [PORT], "--require-tokens") as cluster:
        users = Users(cluster)
        for name, rules in RULES.items():
            users.add(name, rules)
        cluster.zmesh("access", "enforce", "on")
        # A port that accepts this token has the whole policy.
        users.add("admin", [], role="admin")
        cluster.await_ready(users.tokens["admin"])
        yield users


@pytest.fixture
def users(enforced: Users) -> Iterator[Users]:
    """Recreates the stream `S` with one message and the consumer `A`."""
    with enforced.connections:
        for name in "ST":
            enforced.may("admin", api(f"STREAM.DELETE.{name}"))
        for step in api("STREAM.CREATE.S", STREAM), Step("s.a", SECRET), define_consumer("A", {}):
            assert enforced.may("admin", step), step
        yield enforced


def received(connection: Connection) -> list[str]:
    """Returns the payloads that arrive before a second of silence, or a refusal."""
    payloads = []
    connection.socket.settimeout(1)
    with suppress(TimeoutError, ConnectionError):
        while True:
            payloads.append(connection.receive().data)
    return [it for it in payloads if it]


@pytest.mark.parametrize(("allowed", "step"), OPERATIONS, ids=str)
def test_operation_needs_its_verb(users: Users, allowed: str, step: Step) -> None:
    before = users.state()
    assert [name for name in RULES if name != allowed and users.may(name, step)] == []
    assert users.state() == before
    assert users.may(allowed, step)


def test_creating_a_stream_needs_manage(users: Users) -> None:
    create = api("STREAM.CREATE.T", {"name": "T", "subjects": ["t.>"]})
    assert [name for name in RULES if users.may(name, create)] == ["neighbour"]


def test_stream_is_hidden_without_a_right(users: Users) -> None:
    assert users.connect("appender").succeed("STREAM.NAMES")["streams"] == ["S"]
    for method in "STREAM.NAMES", "STREAM.LIST":
        assert not users.connect("neighbour").succeed(method)["streams"]
    for method in "STREAM.INFO.S", "CONSUMER.INFO.S.A", "CONSUMER.LIST.S":
        assert not users.may("neighbour", api(method)), method


def test_acknowledging_needs_consume(users: Users) -> None:
    subject = users.connect("consumer").request(*PULL).reply
    before = users.state()
    messenger = users.connect("messenger")
    messenger.publish(subject, messenger.subscribe(), "+ACK")
    received(messenger)
    assert users.state() == before
    assert users.may("consumer", Step(subject, "+ACK"))
    assert users.state() != before


@pytest.mark.parametrize("prefix", ["_INBOX", "out"])
def test_push_consumer_delivers_only_to_those_who_may_consume(users: Users, prefix: str) -> None:
    subject = f"{prefix}.{uuid.uuid4().hex}"
    messenger = users.listen("messenger", subject)
    assert users.may("consumer", define_consumer("P", {"deliver_subject": subject}))
    assert not received(messenger)
    assert users.listen("consumer", subject).receive().data == SECRET
    assert not received(messenger)


def test_consumer_does_not_publish_where_its_creator_may_not(users: Users) -> None:
    service = users.listen("admin", "commands")
    users.may("consumer", define_consumer("P", {"deliver_subject": "commands"}))
    assert not received(service)


@pytest.mark.parametrize("step", [PULL, api("DIRECT.GET.S.s.a")], ids=str)
def test_reply_subject_does_not_publish_where_the_client_may_not(users: Users, step: Step) -> None:
    assert users.may("admin", api("STREAM.CREATE.T", {"name": "T", "subjects": ["t.>"]}))
    service = users.listen("admin", "t.commands")
    users.connect("consumer").publish(step.subject, "t.commands", step.body)
    assert not received(service)
    assert users.connect("admin").succeed("STREAM.INFO.T")["state"]["messages"] == 0


def test_stream_does_not_capture_what_its_creator_may_not_subscribe_to(users: Users) -> None:
    assert not users.may("neighbour", api("STREAM.CREATE.T", {"name": "T", "subjects": ["salaries"]}))
    assert users.may("neighbour", api("STREAM.CREATE.T", {"name": "T", "subjects": ["t.>"]}))
    assert not users.may("neighbour", api("STREAM.UPDATE.T", {"name": "T", "subjects": ["salaries"]}))


def test_deliveries_end_when_the_right_is_withdrawn(users: Users) -> None:
    users.add("former", ["consume S"])
    get = api("DIRECT.GET.S.s.a")
    eventually("the new identity", lambda: users.may("former", get))
    pushed, pulled = users.listen("former", "_INBOX.former"), users.connect("former")
    assert users.may("former", define_consumer("P", {"deliver_subject": "_INBOX.former"}))
    assert pushed.receive().data == pulled.request(PULL.subject, {"batch": 10}).data == SECRET
    users.cluster.zmesh("access", "withdraw", "former", "consume", "S")
    eventually("the withdrawal", lambda: not users.may("former", get))
    assert users.may("admin", Step("s.a", SECRET))
    assert received(pushed) == received(pulled) == []


@pytest.mark.parametrize(("owner", "other"), [("consumer", "admin"), ("admin", "messenger")])
def test_pull_of_a_reconnecting_client_does_not_pass_to_another(users: Users, owner: str, other: str) -> None:
    with users.connect(owner) as first:
        inbox = first.subscribe()
        first.publish(PULL.subject, inbox, {"batch": 2})
        assert first.receive().data == SECRET
    admin = users.connect("admin")
    eventually("the disconnect", lambda: admin.succeed("CONSUMER.INFO.S.A")["num_waiting"] == 0)
    outsider = users.listen(other, inbox)
    assert users.may("admin", Step("s.a", SECRET))
    assert not received(outsider)
    assert users.listen(owner, inbox).receive().data == SECRET
    assert not received(outsider)
