"""Sends each request to nats-server and to zmesh, and compares the replies and the resulting state."""

from __future__ import annotations

import itertools
import re
import time
from collections.abc import Iterator
from typing import Any

from wire import Connection, Json, Message, delivery
from workload import FILTER_FIELDS, Step

# Clocks, and what describes the server.
IGNORED = {"created", "first_ts", "last_active", "last_ts", "time", "ts", "Nats-Time-Stamp"}
IGNORED |= {"cluster", "metadata"}

# A consumer's positions are compared only while it cannot have skipped a message: the two systems
# move them across a gap at different times.
POSITIONS = re.compile(r"\.(ack_floor|delivered\.stream_seq)\b")
# For deleting a missing message, nats-server chooses between these by the layout of its files.
SEQUENCE_NOT_FOUND, DELETE_FAILED = {"code": 400, "err_code": 10043}, {"code": 500, "err_code": 10057}


def normalize(value: Any) -> Any:
    """Drops the ignored fields, the descriptions of errors, and zeros, which equal absent fields."""
    if not isinstance(value, dict):
        return value
    if "error" in value:
        error = {name: it for name, it in value["error"].items() if name != "description"}
        return {"error": DELETE_FAILED if error == SEQUENCE_NOT_FOUND else error}
    if "ack_floor" in value and may_skip(value["config"]):
        value = value | {"ack_floor": {}, "delivered": value["delivered"] | {"stream_seq": 0}}
    if value.get("last_seq") == 0:
        # Before the first message, nats-server reports either 0 or 1.
        value = value | {"first_seq": 0}
    fields = {name: normalize(it) for name, it in value.items() if name not in IGNORED}
    return {name: it for name, it in fields.items() if it or name in ("ack_floor", "delivered")}


def may_skip(consumer: Json) -> bool:
    is_filtered = any(map(consumer.get, FILTER_FIELDS))
    return is_filtered or consumer["deliver_policy"] != "all" or consumer["max_deliver"] > 0


def differences(path: str, expected: Any, actual: Any) -> Iterator[str]:
    if (
        isinstance(expected, dict)
        and isinstance(actual, dict)
        and ("error" in expected) == ("error" in actual)
    ):
        for name in sorted(expected | actual):
            yield from differences(f"{path}.{name}", expected.get(name), actual.get(name))
    elif expected != actual:
        yield f"{path}: {actual!s:.200} instead of {expected!s:.200}"


class Side:
    """One of the two systems, which starts without streams. Each request goes to the next server."""

    def __init__(self, connections: list[Connection]) -> None:
        self.connections = itertools.cycle(connections)
        self.connection = next(self.connections)
        self.ack_subjects: dict[str, str] = {}
        for name in self.connection.succeed("STREAM.NAMES")["streams"] or []:
            self.connection.succeed(f"STREAM.DELETE.{name}")

    def run(self, step: Step) -> Json:
        self.connection = next(self.connections)
        name = step.subject.rpartition(".")[2]
        message = self.connection.request(self.ack_subjects.get(step.subject, step.subject), *step[1:])
        if ".MSG.NEXT." in step.subject:
            return self.deliveries(name, message, step.body["batch"] if isinstance(step.body, dict) else 1)
        if ".CONSUMER.DELETE." in step.subject:
            self.ack_subjects = {key: it for key, it in self.ack_subjects.items() if f".{name}." not in key}
        if step.subject.startswith(("ACK.", "$JS.API.DIRECT.")):
            return content(message)
        return message.json()

    def deliveries(self, consumer: str, first: Message, batch: int) -> Json:
        received: Json = {}
        for index in range(batch):
            message = self.connection.receive() if index else first
            if message.status:
                return received | {"end": content(message)}
            counters = delivery(message)
            self.ack_subjects[f"ACK.{consumer}.{counters['stream_seq']}"] = message.reply
            received[str(index)] = content(message) | counters | {"subject": message.subject}
        return received

    def state(self) -> Json:
        consumers = self.connection.call("CONSUMER.LIST.S").get("consumers") or []
        stream = self.connection.call("STREAM.INFO.S", {"subjects_filter": ">"})
        return {"stream": stream, "consumers": {it["name"]: it for it in consumers}}


def content(message: Message) -> Json:
    # The text of a bad request may quote the JSON parser.
    return {"status": message.status.partition(" - ")[0], "headers": message.headers, "data": message.data}


class Comparison:
    def __init__(self, oracle: Connection, candidate: list[Connection], settle_timeout: float = 3) -> None:
        self.oracle, self.candidate = Side([oracle]), Side(candidate)
        self.settle_timeout = settle_timeout
        self.state = self.oracle.state()

    def run(self, step: Step) -> list[str]:
        found = self.compare("reply", self.oracle.run(step), self.candidate.run(step))
        # nats-server notices only at the next pull that a rejected message has no attempt left.
        return found if step.body == "-NAK" else found + self.settle()

    def compare(self, path: str, expected: Json, actual: Json) -> list[str]:
        stream = self.state["stream"].get("state", {})
        is_whole = stream.get("messages") == stream.get("last_seq")
        found = differences(path, normalize(expected), normalize(actual))
        return [it for it in found if is_whole or not POSITIONS.search(it)]

    def settle(self) -> list[str]:
        """Waits for equal states, because nats-server updates consumers and retention after its reply."""
        deadline = time.monotonic() + self.settle_timeout
        while True:
            actual, self.state = self.candidate.state(), self.oracle.state()
            found = self.compare("state", self.state, actual)
            if not found or time.monotonic() > deadline:
                return found
            time.sleep(0.02)
