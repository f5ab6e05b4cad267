"""HTTP and JSON, over one connection to the gateway of zmesh or of etcd."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from itertools import chain, islice
from typing import Any

from .system import MESSAGES_AHEAD, WAIT, Input, Native, Operation, Servers, System, chunks, expect

RAW = "application/octet-stream"


class Client(System):
    """Keeps its connection."""

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.connection = servers.stack.enter_context(self.connect())

    def port(self) -> int:
        raise NotImplementedError

    def connect(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection("127.0.0.1", self.port(), timeout=WAIT))

    def send(self, method: str, path: str, body: bytes | None = None, kind: str = RAW) -> bytes:
        self.connection.request(method, path, body, {"Content-Type": kind, "Accept": kind})
        response = self.connection.getresponse()
        content = response.read()
        assert response.status < 300, content
        return content

    def ask(self, method: str, path: str, value: object = None) -> Any:
        body = None if value is None else json.dumps(value).encode()
        return json.loads(self.send(method, path, body, "application/json") or "null")


class Gateway(Client, Native):
    """That of zmesh."""

    name = "HTTP"

    def port(self) -> int:
        return self.servers.port("http")

    def events(self, connection: HTTPConnection, path: str) -> Iterator[Any]:
        connection.request("GET", path, headers={"Accept": "text/event-stream"})
        return (json.loads(it[5:]) for it in connection.getresponse() if it.startswith(b"data:"))

    def call(self, given: Input) -> Operation:
        assert self.servers.rust
        text = given.payload.decode()
        return lambda: expect(self.ask("POST", "/v1/calls/echo", text), text)

    def publish(self, given: Input) -> Operation:
        path = f"/v1/publications/{given.name}"
        events = self.events(self.servers.stack.enter_context(self.connect()), path)

        def run() -> None:
            for values in chunks(given.values, MESSAGES_AHEAD):
                for value in values:
                    self.send("POST", path, value)
                expect([it["value"].encode() for it in islice(events, len(values))], values)

        return run

    def set(self, given: Input) -> Operation:
        return lambda: self.send("PUT", f"/v1/keys/{given.name}", given.payload)

    def get(self, given: Input) -> Operation:
        self.set(given)()
        return lambda: expect(self.send("GET", f"/v1/keys/{given.name}"), given.payload)

    def get_many(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        return lambda: expect(len(self.ask("POST", "/v1/transactions", reads(given))["results"]), given.size)

    def list(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        return lambda: expect(len(self.ask("GET", f"/v1/keys?prefix={given.prefix}")["keys"]), given.size)

    def transaction(self, given: Input) -> Operation:
        return lambda: expect(self.ask("POST", "/v1/transactions", transaction(given))["succeeded"], True)

    def watch(self, given: Input) -> Operation:
        path = f"/v1/keys?prefix={given.prefix}&after={self.servers.fill_keys(given)}"

        def run() -> None:
            with self.connect() as connection:
                events = self.events(connection, path)
                expect({it["key"] for it in islice(events, given.size)}, given.items.keys())

        return run

    def lock(self, given: Input) -> Operation:
        lease = self.ask("POST", f"/v1/leases?ttl={WAIT}s")["id"]

        def run() -> None:
            for number in range(given.size):
                for method in ("PUT", "DELETE"):
                    self.ask(method, f"/v1/locks/{given.name}-{number}?lease={lease}")

        return run

    def append(self, given: Input) -> Operation:
        path, records = f"/v1/topics/{given.name}/records", [{"value": it.decode()} for it in given.values]
        return lambda: expect(self.ask("POST", path, records)["count"], given.size)

    def read(self, given: Input) -> Operation:
        self.servers.fill_topic(given)
        path = f"/v1/topics/{given.name}/records?from=0"
        return lambda: expect(len(self.ask("GET", path)["records"]), given.size)

    def consume(self, given: Input) -> Operation:
        self.servers.fill_topic(given)

        def run() -> None:
            group, done = f"/v1/topics/{given.name}/groups/{given.fresh()}", 0
            while done < given.size:
                for record in self.ask("POST", f"{group}/deliveries?member=one&limit=100&wait=5s")["records"]:
                    self.send("POST", record["delivery"])
                    done += 1
            self.send("DELETE", group)

        return run

    def enqueue(self, given: Input) -> Operation:
        assert self.servers.rust

        def run() -> None:
            jobs = [self.ask("POST", "/v1/queues/rust/jobs", it)["status"] for it in range(given.size)]
            results = [self.ask("GET", f"{it}?wait=30s")["result"] for it in jobs]
            expect(results, [2 * it for it in range(given.size)])

        return run


def reads(given: Input) -> object:
    """Reads the items, in the JSON of zmesh."""
    return {"then": [{"get": key} for key in given.items]}


def transaction(given: Input) -> object:
    """Sets the items, in the JSON of zmesh."""
    steps = [{"set": key, "value": value.decode()} for key, value in given.items.items()]
    return {"if": [{"key": given.name, "absent": True}], "then": steps}


def encoded(value: str | bytes) -> str:
    """A key or a value in the JSON of etcd."""
    return base64.b64encode(value.encode() if isinstance(value, str) else value).decode()


class EtcdGateway(Client):
    """That of etcd."""

    name = "etcd's gateway"

    def port(self) -> int:
        return self.servers.etcd

    def post(self, path: str, **fields: object) -> Any:
        return self.ask("POST", f"/v3/{path}", fields)

    def keys(self, given: Input) -> dict[str, str]:
        return {"key": encoded(given.prefix), "range_end": encoded(f"{given.name}0")}

    def put_all(self, items: dict[str, bytes], *conditions: object) -> None:
        puts = [{"request_put": {"key": encoded(key), "value": encoded(it)}} for key, it in items.items()]
        expect(self.post("kv/txn", compare=conditions, success=puts)["succeeded"], True)

    def fill_keys(self, given: Input) -> int:
        """Stores the items, and returns the revision before them."""
        before = self.post("kv/put", key=encoded("before"))["header"]["revision"]
        for batch in given.batches():
            self.put_all(batch)
        return int(before)

    def set(self, given: Input) -> Operation:
        return lambda: self.post("kv/put", key=encoded(given.name), value=encoded(given.payload))

    def get(self, given: Input) -> Operation:
        self.set(given)()

        def run() -> None:
            [entry] = self.post("kv/range", key=encoded(given.name))["kvs"]
            expect(base64.b64decode(entry["value"]), given.payload)

        return run

    def get_many(self, given: Input) -> Operation:
        self.fill_keys(given)
        steps = [{"request_range": {"key": encoded(key)}} for key in given.items]
        return lambda: expect(len(self.post("kv/txn", success=steps)["responses"]), given.size)

    def list(self, given: Input) -> Operation:
        self.fill_keys(given)
        return lambda: expect(len(self.post("kv/range", **self.keys(given))["kvs"]), given.size)

    def watch(self, given: Input) -> Operation:
        watch = {"create_request": {**self.keys(given), "start_revision": self.fill_keys(given) + 1}}

        def run() -> None:
            with self.connect() as connection:
                connection.request("POST", "/v3/watch", json.dumps(watch))
                pages = (json.loads(it)["result"].get("events", []) for it in connection.getresponse())
                events = islice(chain.from_iterable(pages), given.size)
                expect({base64.b64decode(it["kv"]["key"]).decode() for it in events}, given.items.keys())

        return run

    def transaction(self, given: Input) -> Operation:
        is_absent = {"key": encoded(given.name), "target": "VERSION", "version": 0}
        return lambda: self.put_all(given.items, is_absent)

    def lock(self, given: Input) -> Operation:
        lease = self.post("lease/grant", TTL=WAIT)["ID"]

        def run() -> None:
            for number in range(given.size):
                held = self.post("lock/lock", name=encoded(f"{given.name}-{number}"), lease=lease)
                self.post("lock/unlock", key=held["key"])

        return run
