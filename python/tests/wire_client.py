"""A client that is written from docs/internals/wire.md alone, with pyzmq and msgpack."""

from __future__ import annotations

import itertools
import secrets
import struct
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgpack
import zmq

HELLO, WELCOME, HELLO_AGAIN, PING, PONG, GOODBYE, REQUEST, REPLY, ERROR = 1, 2, 4, 5, 6, 7, 16, 17, 18
RAW = 1
HEADER = struct.Struct("<2sBBBBHIIQQQIII")


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


class Envelope(NamedTuple):
    kind: int
    flags: int = 0
    code: int = 0
    sequence: int = 0
    request: int = 0
    sender: int = 0
    to: int = 0
    time_left: int = 0
    sent_at: int = 0
    subject: bytes = b""
    payload: bytes = b""

    def encode(self) -> bytes:
        head = (b"ZM", 1, self.kind, self.flags, len(self.subject), self.code, 0, self.sequence, self.request)
        tail = (self.sender, self.to, self.time_left, len(self.payload), self.sent_at)
        data = HEADER.pack(*head, *tail) + self.subject + self.payload
        return data[:8] + struct.pack("<I", crc32c(data)) + data[12:]


def decode(frame: bytes) -> Iterator[Envelope]:
    """Yields the envelopes of a frame. Raises `ValueError` at one that is damaged."""
    while frame:
        _, _, kind, flags, subject, code, _, *middle, length, sent_at = HEADER.unpack_from(frame)
        start = HEADER.size + subject
        parts = (frame[HEADER.size : start], frame[start : start + length])
        envelope = Envelope._make((kind, flags, code, *middle, sent_at, *parts))
        if envelope.encode() != frame[: start + length]:
            raise ValueError("wrong magic number, version, length or checksum")
        yield envelope
        frame = frame[start + length :]


class Refused(Exception):
    """An `Error` envelope: its code and its message."""


class Client:
    """One link to one node. It keeps the link up only while it waits."""

    def __init__(self, address: str, name: str, mesh: str = "zmesh", timeout: float = 30) -> None:
        self._me, self._peer, self._timeout = secrets.randbits(63) | 1, 0, timeout
        self._sequence, self._requests, self._pings = (
            itertools.count(),
            itertools.count(1),
            itertools.count(1),
        )
        self._hello = msgpack.packb([1, mesh, name, self._me, None, {}])
        self._received: list[Envelope] = []
        self._socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
        self._socket.setsockopt(zmq.ROUTING_ID, b"z\x01" + struct.pack("<Q", self._me) + bytes(6))
        self._socket.setsockopt(zmq.LINGER, 1000)
        self._socket.connect(address)
        self._send(HELLO, payload=self._hello)
        self._peer = self._wait_for(WELCOME).sender

    def request(self, subject: str, value: Any) -> Any:
        """Sends a request. `bytes` are sent raw, and a raw reply is returned as `bytes`."""
        request, (flags, payload) = next(self._requests), _encoded(value)
        fields = {"request": request, "time_left": int(self._timeout * 1000), "subject": subject.encode()}
        self._send(REQUEST, flags=flags, payload=payload, **fields)
        reply = self._wait_for(REPLY, ERROR, request=request)
        if reply.kind == ERROR:
            raise Refused(reply.code, reply.payload.decode())
        return reply.payload if reply.flags & RAW else msgpack.unpackb(reply.payload)

    def answer(self, subject: str, value: Any) -> Any:
        """Waits for a request, replies with ``value``, and returns the request's payload."""
        while (asked := self._wait_for(REQUEST)).subject != subject.encode():
            self._send(ERROR, request=asked.request, code=1)
        flags, payload = _encoded(value)
        self._send(REPLY, request=asked.request, flags=flags, payload=payload)
        return msgpack.unpackb(asked.payload)

    def close(self) -> None:
        self._send(GOODBYE)
        self._socket.close()

    def _send(self, kind: int, **fields: Any) -> None:
        fields.update(sequence=next(self._sequence), sent_at=int(time.monotonic() * 1000) & 0xFFFFFFFF)
        self._socket.send(Envelope(kind, sender=self._me, to=self._peer, **fields).encode())

    def _wait_for(self, *kinds: int, request: int | None = None) -> Envelope:
        deadline = time.monotonic() + self._timeout
        while time.monotonic() < deadline:
            while self._received:
                envelope = self._received.pop(0)
                if envelope.kind in kinds and request in (None, envelope.request):
                    return envelope
                if envelope.kind == HELLO_AGAIN:
                    self._send(HELLO, payload=self._hello)
            if self._socket.poll(1000):
                self._received += decode(self._socket.recv())
            elif self._peer:
                self._send(PING, payload=msgpack.packb([next(self._pings)]))
            else:
                self._send(HELLO, payload=self._hello)
        raise TimeoutError(f"no envelope of the kinds {kinds}")


def _encoded(value: Any) -> tuple[int, bytes]:
    return (RAW, value) if isinstance(value, bytes) else (0, msgpack.packb(value))
