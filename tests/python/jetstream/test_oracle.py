"""The differential test, with nats-server as the oracle. SEEDS sets the number of random scenarios."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from comparison import Comparison, content
from malformed import MALFORMED
from servers import CANDIDATE, Cluster, eventually
from timed import transcript
from wire import Connection, Json
from workload import HOUR, Step, Workload, api, define_consumer

ORACLE_PORT = 4220
# Three members must behave like a single server.
PORTS = [4221, 4222, 4223] if CANDIDATE == "zmesh" else [4221]
STEPS = 120
SEEDS = range(int(os.environ.get("SEEDS", "40")))


@pytest.fixture(scope="module")
def _servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    directory = tmp_path_factory.mktemp("oracle")
    with (
        Cluster("nats-server", directory, [ORACLE_PORT]) as oracle,
        Cluster(CANDIDATE, directory, PORTS) as candidate,
    ):
        oracle.await_ready()
        candidate.await_ready()
        yield


@pytest.fixture
def both(_servers: None) -> Iterator[Comparison]:
    with ExitStack() as stack:
        oracle, *candidate = (stack.enter_context(Connection(it)) for it in (ORACLE_PORT, *PORTS))
        yield Comparison(oracle, candidate)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_requests_have_the_same_effects(both: Comparison, seed: int) -> None:
    workload = Workload(seed)
    for _ in range(STEPS):
        step = workload.next(both.state, list(both.oracle.ack_subjects))
        print(step)
        found = both.run(step)
        assert not found, "\n".join([f"{step} (replay with -k 'effects[{seed}]')", *found])


@pytest.mark.parametrize("discard", ["new", "old"])
@pytest.mark.parametrize("limit", [{"max_bytes": 100}, {"max_msgs": 2}], ids=str)
def test_lowered_limit_has_the_same_effect(both: Comparison, limit: Json, discard: str) -> None:
    stream = {"name": "S", "subjects": ["s.>"], "discard": discard}
    publish, update = Step("s.a", "data"), api("STREAM.UPDATE.S", stream | limit)
    for step in (api("STREAM.CREATE.S", stream), *[publish] * 5, update, publish):
        assert not both.run(step), step


def test_longest_ack_wait_is_accepted(both: Comparison) -> None:
    stream = {"name": "S", "subjects": ["s.>"]}
    for step in (api("STREAM.CREATE.S", stream), define_consumer("A", {"ack_wait": 2**63 - 1})):
        assert not both.run(step), step


@pytest.mark.usefixtures("both")
def test_push_consumers_and_timers_have_the_same_effects() -> None:
    with ThreadPoolExecutor(32) as pool:
        runs = [[pool.submit(transcript, it, seed) for it in ([ORACLE_PORT], PORTS)] for seed in SEEDS]
    for seed, (expected, actual) in enumerate(runs):
        print(f"seed {seed}")
        assert actual.result() == expected.result()


@pytest.mark.parametrize("step", MALFORMED, ids=str)
def test_malformed_request_gets_the_same_error_and_changes_nothing(both: Comparison, step: Step) -> None:
    stream = {"name": "S", "subjects": ["s.>"], "allow_direct": True, "allow_rollup_hdrs": True}
    for setup in (api("STREAM.CREATE.S", stream), Step("s.a", "data"), define_consumer("A", {})):
        assert not both.run(setup)
    found = both.run(step) + both.run(api("STREAM.NAMES"))
    assert not found, "\n".join(found)


def test_work_queue_strands_no_job(both: Comparison) -> None:
    """The job precedes a wider filter, and is acknowledged after its last attempt."""
    pull = api("CONSUMER.MSG.NEXT.S.A", {"batch": 1, "no_wait": True})
    for step in (
        api("STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"], "retention": "workqueue"}),
        define_consumer("A", {"filter_subject": "s.b", "max_deliver": 1}),
        Step("s.a", "job"),
        define_consumer("A", {"filter_subject": "s.*", "max_deliver": 1}),
        pull,
        Step("ACK.A.1", "-NAK"),
        pull,
        Step("ACK.A.1", "+ACK"),
    ):
        assert not both.run(step), step
    assert both.state["stream"]["state"]["messages"] == 0


def test_only_an_update_accepts_mirror_direct(both: Comparison) -> None:
    for method, is_set in ("CREATE", True), ("CREATE", False), ("UPDATE", True):
        assert not both.run(api(f"STREAM.{method}.S", {"name": "S", "mirror_direct": is_set}))


@pytest.mark.parametrize("config", [{}, {"durable_name": "A"}, {"inactive_threshold": 60 * 10**9}], ids=str)
def test_repeated_creation_of_a_consumer(both: Comparison, config: Json) -> None:
    assert not both.run(api("STREAM.CREATE.S", {"name": "S"}))
    request = {"stream_name": "S", "action": "create", "config": {"ack_policy": "explicit"} | config}
    for _ in range(2):
        assert not both.run(api("CONSUMER.CREATE.S.A", request))


@pytest.mark.parametrize("frequency", ["0", "0%"])
def test_sampling_of_nothing_is_accepted(both: Comparison, frequency: str) -> None:
    assert not both.run(api("STREAM.CREATE.S", {"name": "S"}))
    for side in both.oracle, both.candidate:
        assert "error" not in side.run(define_consumer("A", {"sample_freq": frequency}))


@pytest.mark.parametrize("expires", [0, 60 * 10**9])
@pytest.mark.parametrize("stored", [2, 3, 10])
def test_pull_without_waiting_at_max_ack_pending(both: Comparison, stored: int, expires: int) -> None:
    """It ends only if no message is left. Otherwise each acknowledgement admits the next one."""
    for step in (
        api("STREAM.CREATE.S", {"name": "S", "subjects": ["s"]}),
        define_consumer("A", {"max_ack_pending": 2}),
    ):
        assert not both.run(step), step
    for _ in range(stored):
        assert not both.run(Step("s", "data"))

    def pull(client: Connection) -> Iterator[object]:
        request = {"batch": 6, "no_wait": True, "expires": expires}
        client.publish("$JS.API.CONSUMER.MSG.NEXT.S.A", client.subscribe(), request)
        for _ in range(min(6, stored)):
            message = client.receive()
            yield content(message)
            if message.status:
                return
            client.publish(message.reply, "", "+ACK")
        if stored < 6:
            yield content(client.receive())

    assert list(pull(both.candidate.connection)) == list(pull(both.oracle.connection))


@pytest.mark.parametrize("stored", [0, 2])
def test_pull_without_waiting_from_a_paused_consumer(both: Comparison, stored: int) -> None:
    stream = api("STREAM.CREATE.S", {"name": "S", "subjects": ["s"]})
    paused = define_consumer("A", {"pause_until": "2100-01-01T00:00:00Z"})
    for step in stream, paused, *[Step("s", "data")] * stored:
        assert "error" not in both.oracle.run(step) | both.candidate.run(step)
    pull = api("CONSUMER.MSG.NEXT.S.A", {"batch": 1, "no_wait": True})
    assert both.oracle.run(pull) == both.candidate.run(pull)


def test_pull_without_waiting_ends_instead_of_a_heartbeat(both: Comparison) -> None:
    stream = api("STREAM.CREATE.S", {"name": "S", "subjects": ["s"]})
    for step in stream, define_consumer("A", {"max_ack_pending": 1}), *[Step("s", "data")] * 2:
        assert not both.run(step), step

    def pull(client: Connection) -> list[object]:
        request = {"batch": 5, "no_wait": True, "expires": HOUR, "idle_heartbeat": 100_000_000}
        client.publish("$JS.API.CONSUMER.MSG.NEXT.S.A", client.subscribe(), request)
        return [content(client.receive()) for _ in range(2)]

    assert pull(both.candidate.connection) == pull(both.oracle.connection)


def test_pull_without_waiting_behind_another_at_max_ack_pending(both: Comparison) -> None:
    """It ends if the waiting requests already ask for all remaining messages."""
    stream = api("STREAM.CREATE.S", {"name": "S", "subjects": ["s"]})
    pull = api("CONSUMER.MSG.NEXT.S.A", {"batch": 1, "no_wait": True})
    for step in stream, define_consumer("A", {"max_ack_pending": 1}), *[Step("s", "data")] * 2, pull:
        assert not both.run(step), step

    def status(client: Connection) -> str:
        client.publish(pull.subject, client.subscribe(), {"batch": 5, "expires": HOUR})
        eventually("the first request", lambda: waiting(client))
        client.publish(pull.subject, client.subscribe(replaces=False), pull.body)
        return client.receive().status

    def waiting(client: Connection) -> int:
        client.publish("$JS.API.CONSUMER.INFO.S.A", client.subscribe(replaces=False))
        return client.receive().json()["num_waiting"]

    assert status(both.oracle.connection) == "408 Requests Pending"
    assert status(both.candidate.connection) == "408 Requests Pending"
