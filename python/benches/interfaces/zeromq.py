"""pyzmq, as a client of the ZeroMQ port."""

from __future__ import annotations

import zmq

from .system import WAIT, Input, Operation, Servers, System, expect


class ZeromqPort(System):
    """Requests go through a REQ socket."""

    name = "ZeroMQ port"

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.requester = self.connect(zmq.REQ)

    def connect(self, kind: int) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = self.servers.stack.enter_context(zmq.Context.instance().socket(kind))
        socket.linger, socket.rcvtimeo, socket.hwm = 0, 1_000 * WAIT, 0
        socket.connect(f"tcp://127.0.0.1:{self.servers.port('zmq')}")
        return socket

    def ask(self, subject: str, *frames: bytes) -> list[bytes]:
        self.requester.send_multipart([subject.encode(), *frames])
        status, *reply = self.requester.recv_multipart()
        assert status == b"OK", reply
        return reply

    def call(self, given: Input) -> Operation:
        assert self.servers.rust
        text = b'"%b"' % given.payload
        return lambda: expect(self.ask("echo", text), [text])

    def publish(self, given: Input) -> Operation:
        subject, publisher, subscriber = given.name.encode(), self.connect(zmq.PUSH), self.connect(zmq.SUB)
        subscriber.subscribe(subject)
        while not subscriber.poll(100):
            publisher.send_multipart([subject, b""])
        while subscriber.poll(100):
            subscriber.recv_multipart()

        def run() -> None:
            for value in given.values:
                publisher.send_multipart([subject, value])
            expect([subscriber.recv_multipart()[1] for _ in given.values], given.values)

        return run

    def set(self, given: Input) -> Operation:
        return lambda: self.ask("zmesh.kv.set", given.name.encode(), given.payload)

    def get(self, given: Input) -> Operation:
        self.set(given)()
        return lambda: expect(self.ask("zmesh.kv.get", given.name.encode()), [given.payload])

    def list(self, given: Input) -> Operation:
        self.servers.fill_keys(given)

        def run() -> None:
            frames = self.ask("zmesh.kv.list", given.prefix.encode())
            while page := self.ask("zmesh.kv.list", given.prefix.encode(), frames[-2]):
                frames += page
            expect(len(frames), 2 * given.size)

        return run

    def append(self, given: Input) -> Operation:
        return lambda: self.ask("zmesh.log.append", given.name.encode(), *given.values)

    def read(self, given: Input) -> Operation:
        self.servers.fill_topic(given)

        def run() -> None:
            values: list[bytes] = []
            while len(values) < given.size:
                values += self.ask("zmesh.log.read", given.name.encode(), b"%d" % len(values))[1::2]
            expect(values, given.values)

        return run
