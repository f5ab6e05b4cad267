"""pyzmq, as a client of the ZeroMQ port and of libzmq's own proxies."""

from __future__ import annotations

import zmq
from rounds import free_port
from zmq.devices import ThreadDevice

from .system import WAIT, Input, Native, Operation, Servers, System, expect


class Sockets(System):
    """Requests go through a REQ socket, and publications from a PUSH to a SUB socket."""

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.requester = self.connect(zmq.REQ)

    def port(self, kind: int) -> int:
        raise NotImplementedError

    def connect(self, kind: int) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = self.servers.stack.enter_context(zmq.Context.instance().socket(kind))
        socket.linger, socket.rcvtimeo, socket.hwm = 0, 1_000 * WAIT, 0
        socket.connect(f"tcp://127.0.0.1:{self.port(kind)}")
        return socket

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


class Proxies(Sockets):
    """Each proxy has a thread and a context of its own. A third one echoes requests."""

    name = "libzmq's proxies"

    def __init__(self, servers: Servers) -> None:
        self.ports: dict[int, int] = {kind: free_port() for kind in (zmq.REQ, zmq.REP, zmq.PUSH, zmq.SUB)}
        address = {kind: f"tcp://127.0.0.1:{port}" for kind, port in self.ports.items()}
        for kinds, clients in [
            ((zmq.ROUTER, zmq.DEALER), (zmq.REQ, zmq.REP)),
            ((zmq.PULL, zmq.PUB), (zmq.PUSH, zmq.SUB)),
        ]:
            proxy = ThreadDevice(zmq.QUEUE, *kinds)
            proxy.context_factory = zmq.Context
            proxy.setsockopt_out(zmq.SNDHWM, 0)
            proxy.bind_in(address[clients[0]])
            proxy.bind_out(address[clients[1]])
            proxy.start()
        echo = ThreadDevice(zmq.QUEUE, zmq.ROUTER, -1)
        echo.context_factory = zmq.Context
        echo.connect_in(address[zmq.REP])
        echo.start()
        super().__init__(servers)

    def port(self, kind: int) -> int:
        return self.ports[kind]

    def call(self, given: Input) -> Operation:
        def run() -> None:
            self.requester.send_multipart([b"echo", given.payload])
            expect(self.requester.recv_multipart()[1], given.payload)

        return run


class ZeromqPort(Sockets, Native):
    """The same sockets on zmesh, which also has subjects for its data."""

    name = "ZeroMQ port"

    def port(self, kind: int) -> int:
        return self.servers.port("zmq")

    def ask(self, subject: str, *frames: bytes) -> list[bytes]:
        self.requester.send_multipart([subject.encode(), *frames])
        status, *reply = self.requester.recv_multipart()
        assert status == b"OK", reply
        return reply

    def call(self, given: Input) -> Operation:
        assert self.servers.rust
        text = b'"%b"' % given.payload
        return lambda: expect(self.ask("echo", text), [text])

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
