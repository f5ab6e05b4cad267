"""The parties of the table in test_values.py: a client for each language and port.

Each receiver echoes the calls and the jobs that have its name. All but Python see values through `json`.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

import pytest
import zmq
from conftest import BINARY

import zmesh

TIMEOUT = 60
RUST_PEER = Path(BINARY).parent / "examples" / "value_peer"

Next = Callable[[], Any]
"""Waits for a publication."""


class Party:
    """A client of the node with these addresses. It ends with `stack`."""

    def __init__(self, addresses: dict[str, str], stack: contextlib.ExitStack) -> None:
        self.addresses, self.stack = addresses, stack

    def serve(self) -> None:
        """Starts to echo."""

    def call(self, subject: str, value: Any) -> Any:
        raise NotImplementedError

    def enqueue(self, name: str, value: Any) -> Any:
        """Returns the result of the job."""
        raise NotImplementedError

    def publish(self, subject: str, value: Any) -> None:
        raise NotImplementedError

    def subscribe(self, subject: str) -> Next:
        raise NotImplementedError

    def start(self, *command: str) -> subprocess.Popen[str]:
        environment = {
            **os.environ,
            "ZMESH_CONNECT": self.addresses["address"],
            "ZMESH_TIMEOUT": f"{TIMEOUT}s",
        }
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment)
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        return process


def read_line(process: subprocess.Popen[str]) -> Any:
    assert process.stdout
    return json.loads(process.stdout.readline())


def value_of(message: dict[str, Any]) -> Any:
    """The clients of NATS and ZeroMQ publish bytes, which are shown as text."""
    return json.loads(message["value"]) if message.get("encoding") == "utf-8" else message["value"]


def in_background(function: Callable[[], Any]) -> queue.Queue[Any]:
    """Returns the queue that gets the function's result or error."""
    outcome: queue.Queue[Any] = queue.Queue()

    def run() -> None:
        try:
            outcome.put(function())
        except Exception as error:
            outcome.put(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


class Python(Party):
    def __init__(self, addresses: dict[str, str], stack: contextlib.ExitStack) -> None:
        super().__init__(addresses, stack)
        self.node = stack.enter_context(zmesh.Node(connect=addresses["address"], timeout=TIMEOUT))

    def serve(self) -> None:
        self.node.serve("python")(lambda sender, value: value)
        self.stack.enter_context(self.node.worker(zmesh.handler("python")(lambda job, value: value)))

    def call(self, subject: str, value: Any) -> Any:
        return self.node.call(subject, value)

    def enqueue(self, name: str, value: Any) -> Any:
        return self.node.queue(name).enqueue(value).result(TIMEOUT)

    def publish(self, subject: str, value: Any) -> None:
        self.node.publish(subject, value)

    def subscribe(self, subject: str) -> Next:
        subscription = self.node.subscribe(subject, timeout=TIMEOUT)

        def receive() -> Any:
            payload = next(subscription).payload
            return json.loads(payload) if isinstance(payload, zmesh.Raw) else payload

        return receive


class Rust(Party):
    def __init__(self, addresses: dict[str, str], stack: contextlib.ExitStack) -> None:
        super().__init__(addresses, stack)
        if not RUST_PEER.exists():
            pytest.skip("the Rust party needs `cargo build --example value_peer`")
        self.process = self.start(str(RUST_PEER))
        read_line(self.process)

    def run(self, **command: Any) -> Any:
        print(json.dumps(command), file=self.process.stdin, flush=True)
        return read_line(self.process)

    def call(self, subject: str, value: Any) -> Any:
        return self.run(call=[subject, value])

    def enqueue(self, name: str, value: Any) -> Any:
        return self.run(enqueue=[name, value])

    def publish(self, subject: str, value: Any) -> None:
        self.run(publish=[subject, value])

    def subscribe(self, subject: str) -> Next:
        self.run(subscribe=subject)
        return lambda: read_line(self.process)


class Cli(Party):
    def run(self, *words: str) -> str:
        process = self.start(BINARY, *words)
        output, _ = process.communicate(timeout=TIMEOUT)
        assert process.returncode == 0, words
        return output

    def serve(self) -> None:
        self.run("job", "enqueue", "cli")  # Creates the queue.
        self.start(BINARY, "log", "consume", "cli", "workers", "--", sys.executable, "-m", "json.tool")

    def call(self, subject: str, value: Any) -> Any:
        return json.loads(self.run("call", subject, json.dumps(value)))

    def enqueue(self, name: str, value: Any) -> Any:
        job = self.run("job", "enqueue", name, json.dumps(value)).strip()
        return json.loads(self.run("job", "show", name, job, "--wait", f"{TIMEOUT}s", "--json"))["result"]

    def publish(self, subject: str, value: Any) -> None:
        self.run("publish", subject, json.dumps(value), "--message-pack")

    def subscribe(self, subject: str) -> Next:
        process = self.start(BINARY, "subscribe", subject, "--count", "1", "--json")
        return lambda: value_of(read_line(process))


class Http(Party):
    def open(self, path: str, value: Any = None) -> Any:
        body = None if value is None else json.dumps(value).encode()
        url = f"http://{self.addresses['http']}{path}"
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return self.stack.enter_context(without_proxy.open(request, timeout=TIMEOUT))

    def call(self, subject: str, value: Any) -> Any:
        return json.load(self.open(f"/v1/calls/{subject}", value))

    def enqueue(self, name: str, value: Any) -> Any:
        status = json.load(self.open(f"/v1/queues/{name}/jobs", value))["status"]
        return json.load(self.open(f"{status}?wait=30s"))["result"]

    def publish(self, subject: str, value: Any) -> None:
        self.open(f"/v1/publications/{subject}", value)

    def subscribe(self, subject: str) -> Next:
        lines = self.open(f"/v1/publications/{subject}")
        events = (json.loads(line.removeprefix(b"data:")) for line in lines if line.startswith(b"data:"))
        return lambda: next(value_of(it) for it in events if "value" in it)


class NatsConnection:
    """As much of the NATS protocol as the table needs."""

    def __init__(self, party: Party, subject: str) -> None:
        host, port = party.addresses["nats"].split(":")
        self.socket = party.stack.enter_context(socket.create_connection((host, int(port))))
        party.stack.callback(self.socket.shutdown, socket.SHUT_RDWR)  # Ends a thread that reads.
        self.lines = self.socket.makefile("rb")
        self.socket.sendall(f'CONNECT {{"verbose":false}}\r\nSUB {subject} 1\r\n'.encode())

    def send(self, subjects: str, value: Any) -> None:
        text = json.dumps(value)
        self.socket.sendall(f"PUB {subjects} {len(text)}\r\n{text}\r\n".encode())

    def messages(self) -> Iterator[tuple[str, Any]]:
        """Yields each value with the subject of its reply, if it has one."""
        for line in self.lines:
            if line.startswith(b"PING"):
                self.socket.sendall(b"PONG\r\n")
            elif line.startswith(b"MSG"):
                yield line.decode().split()[-2], json.loads(self.lines.readline())


class Nats(Party):
    def serve(self) -> None:
        connection = NatsConnection(self, "nats")

        def echo() -> None:
            for reply, value in connection.messages():
                connection.send(reply, value)

        in_background(echo)

    def call(self, subject: str, value: Any) -> Any:
        connection = NatsConnection(self, f"_INBOX.{subject}")
        connection.socket.settimeout(TIMEOUT)
        connection.send(f"{subject} _INBOX.{subject}", value)
        return next(connection.messages())[1]

    def publish(self, subject: str, value: Any) -> None:
        NatsConnection(self, "unused").send(subject, value)

    def subscribe(self, subject: str) -> Next:
        messages = NatsConnection(self, subject).messages()
        return lambda: next(messages)[1]


class ZeroMq(Party):
    @contextlib.contextmanager
    def connected(self, kind: int) -> Iterator[zmq.Socket[bytes]]:
        with zmq.Context() as context, context.socket(kind) as connection:
            connection.linger = 0
            connection.connect(f"tcp://{self.addresses['zmq']}")
            yield connection

    def request(self, *frames: str) -> bytes:
        with self.connected(zmq.REQ) as connection:
            connection.rcvtimeo = TIMEOUT * 1_000
            connection.send_multipart([it.encode() for it in frames])
            status, reply = connection.recv_multipart()
        assert status == b"OK", reply
        return reply

    def serve(self) -> None:
        stop = threading.Event()

        def echo() -> None:
            with self.connected(zmq.REP) as connection:
                while not stop.is_set():
                    if connection.poll(100):
                        subject, payload = connection.recv_multipart()
                        is_question = subject == b"zmesh.subjects"
                        connection.send_string("zeromq" if is_question else json.dumps(json.loads(payload)))

        self.stack.callback(in_background(echo).get)
        self.stack.callback(stop.set)

    def call(self, subject: str, value: Any) -> Any:
        return json.loads(self.request(subject, json.dumps(value)))

    def publish(self, subject: str, value: Any) -> None:
        self.request("zmesh.publish", subject, json.dumps(value))

    def subscribe(self, subject: str) -> Next:
        def receive() -> Any:
            with self.connected(zmq.SUB) as connection:
                connection.rcvtimeo = TIMEOUT * 1_000
                connection.subscribe(subject.encode())
                return json.loads(connection.recv_multipart()[1])

        return receive


PARTIES = {"python": Python, "rust": Rust, "cli": Cli, "http": Http, "nats": Nats, "zeromq": ZeroMq}
