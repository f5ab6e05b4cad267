"""Envelopes and frames as bytes, and the payloads in them.

Pure. `decode` believes nothing: what it returns has kept every rule of docs/internals/wire.md.
"""

from __future__ import annotations

import enum
import re
import struct
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, is_dataclass
from types import MappingProxyType
from typing import Any

import msgpack  # type: ignore[import-untyped]

from ._checksum import crc32c
from .errors import Error, error_of

HEADER = struct.Struct("<2sBBBBHIIQQQIII")
VERSION = 1
SHARED_FRAME_BYTES = 8_192
"""A frame with several envelopes is not longer than this."""
PAYLOAD_BYTES = 8 << 20
SYSTEM_PAYLOAD_BYTES = 524_288
REPLICATED_EXTRA_BYTES = 65_536
"""What payloads under subjects of the system may have beyond `PAYLOAD_BYTES`."""

ENVELOPE_BYTES = HEADER.size + 255 + PAYLOAD_BYTES + REPLICATED_EXTRA_BYTES
PART_BYTES = 32_768
"""What one part of a large envelope has of it, at most."""
PART = b"ZP\x01\0"
"""How a part of a large envelope begins; what the whole has and where the part belongs follow."""
FEATURES = 1
"""What this client understands beyond the first release: envelopes with headers."""
HEADERS_MAX, HEADERS_BYTES_MAX = 64, 8_192
_RAW, _HEADERS = 1, 2
_HEADER_NAME = re.compile(r"[a-z0-9!#$%&'*+.^_`|~-]{1,255}\Z")
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")

_SUBJECT = re.compile(rb"[!-)+-\-/-=?-~]+(\.[!-)+-\-/-=?-~]+)*\Z")


class Kind(enum.IntEnum):
    """What an envelope is."""

    HELLO = 1
    WELCOME = 2
    REFUSE = 3
    HELLO_AGAIN = 4
    PING = 5
    PONG = 6
    GOODBYE = 7
    LABELS = 8
    PEERS = 9
    REQUEST = 16
    REPLY = 17
    ERROR = 18
    TICK = 19


_WITH_REQUEST = {Kind.REQUEST, Kind.REPLY, Kind.ERROR}
_WITH_SUBJECT = {Kind.REQUEST, Kind.TICK}


class Raw(bytes):
    """Bytes that are sent and received as they are, instead of as MessagePack.

    >>> import zmesh
    >>> zmesh.Raw(b"\\x00\\x01")
    Raw(b'\\x00\\x01')
    """

    def __repr__(self) -> str:
        return f"Raw({bytes(self)!r})"


class Malformed(Exception):
    """An envelope that is to be dropped, with everything behind it in its frame."""


@dataclass(frozen=True)
class Envelope:
    """One message."""

    kind: Kind
    sender: int
    """Incarnation of the sender."""
    to: int = 0
    sequence: int = 0
    request: int = 0
    code: int = 0
    time_left: int = 0
    """Milliseconds; 0 for no limit."""
    sent_at: int = 0
    subject: str = ""
    payload: bytes = b""
    raw: bool = False
    headers: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """By name, in lower case."""

    def encode(self) -> bytes:
        """The bytes, with their checksum."""
        subject, flags, payload = self.subject.encode("ascii"), _RAW if self.raw else 0, self.payload
        if self.headers:
            flags, payload = flags | _HEADERS, _write_headers(self.headers) + payload
        head = [b"ZM", VERSION, self.kind, flags, len(subject), self.code, 0, self.sequence]
        head += [self.request, self.sender, self.to, self.time_left, len(payload), self.sent_at]
        frame = bytearray(HEADER.pack(*head) + subject + payload)
        frame[8:12] = crc32c(bytes(frame)).to_bytes(4, "little")
        return bytes(frame)


def parts(frame: bytes) -> Iterator[bytes]:
    """A large envelope in several frames, for a peer that asks for them; a small one as it is."""
    if len(frame) <= PART_BYTES:
        yield frame
        return
    for at in range(0, len(frame), PART_BYTES):
        yield PART + struct.pack("<II", len(frame), at) + frame[at : at + PART_BYTES]


def decode(frame: bytes) -> Iterator[Envelope]:
    """The envelopes of a frame in their order.

    Raises `Malformed` where one breaks a rule; those before it count.
    """
    if len(frame) > SHARED_FRAME_BYTES:
        yield _decode_one(frame)
        return
    while True:
        if len(frame) < HEADER.size:
            raise Malformed("shorter than a header")
        length = HEADER.size + frame[5] + int.from_bytes(frame[44:48], "little")
        yield _decode_one(frame[:length])
        frame = frame[length:]
        if not frame:
            return


def _decode_one(frame: bytes) -> Envelope:
    if len(frame) < HEADER.size:
        raise Malformed("shorter than a header")
    fields = HEADER.unpack_from(frame)
    (magic, version, kind, flags, subject_bytes, code, checksum, sequence, request, sender, to) = fields[:11]
    time_left, payload_bytes, sent_at = fields[11:]
    if magic != b"ZM" or version != VERSION:
        raise Malformed("not of this protocol")
    if len(frame) != HEADER.size + subject_bytes + payload_bytes:
        raise Malformed("wrong length")
    if crc32c(frame[:8] + bytes(4) + frame[12:]) != checksum:
        raise Malformed("wrong checksum")
    try:
        kind = Kind(kind)
    except ValueError:
        raise Malformed("unknown kind") from None
    subject = frame[HEADER.size : HEADER.size + subject_bytes]
    allowed = (
        (flags == 0 or (flags <= _RAW | _HEADERS and kind >= Kind.REQUEST))
        and (request != 0) == (kind in _WITH_REQUEST)
        and (time_left == 0 or kind in _WITH_SUBJECT)
        and (code == 0 or kind is Kind.ERROR)
        and (_SUBJECT.match(subject) is not None if kind in _WITH_SUBJECT else not subject)
        and (payload_bytes == 0 or kind not in (Kind.HELLO_AGAIN, Kind.GOODBYE))
    )
    if not allowed or sender == 0:
        raise Malformed(f"a field that {kind.name} does not have")
    payload = frame[HEADER.size + subject_bytes :]
    headers: dict[str, str] = {}
    if flags & _HEADERS:
        headers, payload = _read_headers(payload)
    return Envelope(
        kind, sender, to, sequence, request, code, time_left, sent_at,
        subject.decode("ascii"), payload, bool(flags & _RAW), MappingProxyType(headers),
    )  # fmt: skip


def check_headers(headers: Mapping[str, str] | None) -> Mapping[str, str]:
    """Headers of an application as they are sent: names in lower case."""
    checked = {name.lower(): value for name, value in (headers or {}).items()}
    for name, value in checked.items():
        if not _HEADER_NAME.match(name) or _CONTROL.search(value):
            raise error_of("INVALID_ENVELOPE", f"{name!r}: {value!r} cannot be a header")
    size = len(_write_headers(checked)) - 2
    if len(checked) > HEADERS_MAX or size > HEADERS_BYTES_MAX:
        text = f"{len(checked)} headers of {size} bytes; there may be {HEADERS_MAX} of {HEADERS_BYTES_MAX}"
        raise error_of("INVALID_ENVELOPE", text)
    return checked


def _write_headers(headers: Mapping[str, str]) -> bytes:
    data = b""
    for name, value in sorted((name.encode(), value.encode()) for name, value in headers.items()):
        data += bytes([len(name)]) + name + len(value).to_bytes(4, "little")[:2] + value
    return len(data).to_bytes(4, "little")[:2] + data


def _read_headers(payload: bytes) -> tuple[dict[str, str], bytes]:
    end = 2 + int.from_bytes(payload[:2], "little")
    data, headers = payload[2:end], {}
    try:
        while data:
            at = 1 + data[0]
            behind = at + 2 + int.from_bytes(data[at : at + 2], "little")
            name, value = data[1:at].decode(), data[at + 2 : behind].decode()
            headers[name], data = value, data[behind:]
        fine = headers and check_headers(headers) == headers and _write_headers(headers) == payload[:end]
    except (Error, UnicodeDecodeError):
        fine = False
    if not fine:
        raise Malformed("malformed headers")
    return headers, payload[end:]


def check_subject(subject: str, *, system: bool = False) -> None:
    """Refuses a subject that is malformed or, from applications, of the system."""
    data = subject.encode("utf-8", "replace")
    if len(data) > 255 or not _SUBJECT.match(data) or (subject.startswith("_") and not system):
        raise error_of("INVALID_SUBJECT", f"{subject!r} is no subject of an application")


def check_pattern(pattern: str) -> None:
    """Refuses what is no subject with ``*`` for some words, and perhaps ``>`` for the last."""
    *words, last = ("x" if word == "*" else word for word in pattern.split("."))
    subject = ".".join([*words, "x" if last == ">" else last])
    if "*" in subject or ">" in subject:
        raise error_of(
            "INVALID_SUBJECT", f"{pattern[:80]!r}: `*` is a whole word, and `>` the whole last one"
        )
    check_subject(subject)


def write(value: Any) -> bytes:
    """A system payload."""
    packed: bytes = msgpack.packb(value)
    return packed


def read(payload: bytes) -> Any:
    """The fields of a system payload; `ValueError` if it is no MessagePack."""
    try:
        return msgpack.unpackb(payload, strict_map_key=False) if payload else []
    except Exception as error:  # msgpack has exceptions of many families.
        raise ValueError(f"no MessagePack: {error}") from error


def pack(value: Any) -> tuple[bytes, bool]:
    """A payload, and whether it is raw. Dataclasses become maps by the names of their fields."""
    if isinstance(value, Raw):
        return bytes(value), True
    try:
        packed: bytes = msgpack.packb(value, default=_plain)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise error_of("INVALID_PAYLOAD", f"the payload cannot be written as MessagePack: {error}") from error
    return packed, False


def _plain(value: Any) -> Any:
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    if isinstance(value, (set, frozenset)):
        return list(value)
    raise TypeError(f"{type(value).__name__} has no form in MessagePack")


def unpack(payload: bytes, raw: bool) -> Any:
    """The value of a payload."""
    if raw:
        return Raw(payload)
    try:
        if payload:
            return read(payload)
        raise ValueError("it is empty")
    except ValueError as error:
        raise error_of("INVALID_PAYLOAD", f"the payload cannot be read: {error}") from error


class Lateness:
    """How late the envelopes of a link are, from two clocks that have nothing in common.

    The smallest difference seen in the last one to two minutes is that of an envelope without delay.
    """

    def __init__(self) -> None:
        self._least: list[int] = []
        self._turned = float("-inf")

    def of(self, sent_at: int, now: float) -> int:
        """Milliseconds that an envelope spent waiting, if it arrives now."""
        offset = int(now * 1000) - sent_at
        late = max((_signed(offset - least) for least in self._least), default=0)
        if now - self._turned > 60:
            self._least, self._turned = [offset, *self._least[:1]], now
        elif _signed(offset - self._least[0]) < 0:
            self._least[0] = offset
        return max(late, 0)


def _signed(difference: int) -> int:
    """The clocks wrap at 2^32 ms."""
    return (difference + (1 << 31) & 0xFFFFFFFF) - (1 << 31)
