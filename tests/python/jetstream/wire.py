"""A blocking NATS client that shows statuses, accepts malformed requests, and never retries."""

from __future__ import annotations

import json
import socket
import uuid
from collections.abc import Iterator
from select import select
from typing import Any, NamedTuple, Self

Json = dict[str, Any]
Body = Json | str


class Message(NamedTuple):
    subject: str
    reply: str
    status: str
    headers: dict[str, str]
    data: str

    def json(self) -> Json:
        """Returns the reply of an API, in which a status is an error."""
        return {"error": {"status": self.status}} if self.status else json.loads(self.data)


class ProtocolError(ConnectionError):
    """The server sent `-ERR`."""


class Connection:
    def __init__(self, port: int, timeout: float = 10, token: str | None = None) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = b""
        self.subscription = self.oldest = 0
        options: Json = {"verbose": False, "headers": True, "no_responders": True}
        self._send(f"CONNECT {json.dumps(options | ({'auth_token': token} if token else {}))}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def subscribe(self, subject: str = "", *, replaces: bool = True) -> str:
        """Replaces the connection's latest subscription, by default with a new inbox."""
        subject = subject or f"_INBOX.{uuid.uuid4().hex}"
        ending = f"UNSUB {self.subscription}\r\n" if replaces else ""
        self.subscription += 1
        self.oldest = self.subscription if replaces else self.oldest
        self._send(f"{ending}SUB {subject} {self.subscription}")
        return subject

    def publish(self, subject: str, reply: str, body: Body = "", headers: Json | None = None) -> None:
        data = body if isinstance(body, str) else json.dumps(body)
        if headers:
            block = "NATS/1.0\r\n" + "".join(f"{name}: {it}\r\n" for name, it in headers.items()) + "\r\n"
            self._send(f"HPUB {subject} {reply} {len(block)} {len(block + data)}\r\n{block}{data}")
        else:
            self._send(f"PUB {subject} {reply} {len(data)}\r\n{data}")

    def request(self, subject: str, body: Body = "", headers: Json | None = None) -> Message:
        self.publish(subject, self.subscribe(), body, headers)
        return self.receive()

    def call(self, method: str, body: Body = "") -> Json:
        return self.request(f"$JS.API.{method}", body).json()

    def succeed(self, method: str, body: Body = "") -> Json:
        reply = self.call(method, body)
        assert "error" not in reply, f"{method}: {reply}"
        return reply

    def receive(self) -> Message:
        """Returns the subscription's next message, or raises `TimeoutError`."""
        return next(self._until_pong())

    def poll(self) -> Message | None:
        """Returns the next message if it has begun to arrive."""
        while self.buffer or select([self.socket], [], [], 0)[0]:
            if not self.buffer:
                self._fill()
            if not self.buffer.startswith(b"PING"):
                return self.receive()
            self._take(4)
            self._send("PONG")
        return None

    def drain(self) -> list[Message]:
        """Ends the subscription as clients do, and returns its remaining messages."""
        self._send(f"UNSUB {self.subscription}\r\nPING")
        return list(self._until_pong())

    def _until_pong(self) -> Iterator[Message]:
        while True:
            while b"\r\n" not in self.buffer:
                self._fill()
            verb, *words = self._take(self.buffer.index(b"\r\n")).split()
            if verb == "PING":
                self._send("PONG")
            elif verb == "PONG":
                return
            elif verb == "-ERR":
                raise ProtocolError(" ".join(words))
            elif verb in ("MSG", "HMSG"):
                data = self._take(int(words.pop()))
                split = int(words.pop()) if verb == "HMSG" else 0
                first, *lines = data[:split].split("\r\n")
                headers = {it.partition(":")[0]: it.partition(":")[2].strip() for it in lines if it}
                if int(words[1]) >= self.oldest:
                    yield Message(words[0], "".join(words[2:]), first[9:], headers, data[split:])

    def _send(self, text: str) -> None:
        self.socket.sendall(f"{text}\r\n".encode("latin-1"))

    def _take(self, size: int) -> str:
        while len(self.buffer) < size + 2:
            self._fill()
        taken, self.buffer = self.buffer[:size], self.buffer[size + 2 :]
        return taken.decode("latin-1")

    def _fill(self) -> None:
        if not (chunk := self.socket.recv(1 << 16)):
            raise ConnectionResetError
        self.buffer += chunk


def delivery(message: Message) -> dict[str, int]:
    """Returns the counters in either form of an acknowledgement subject."""
    words = message.reply.split(".")
    attempt, stream_seq, consumer_seq, _, pending = map(int, words[4:] if len(words) == 9 else words[6:11])
    return {"attempt": attempt, "stream_seq": stream_seq, "consumer_seq": consumer_seq, "pending": pending}
