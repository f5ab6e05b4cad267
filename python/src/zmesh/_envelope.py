"""Encoding and decoding of envelopes, frames and payloads.

Pure. `decode` treats its input as untrusted: what it returns satisfies every rule in docs/internals/wire.md.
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
"""Maximum size of a frame that contains several envelopes."""
PAYLOAD_BYTES = 8 << 20
SYSTEM_PAYLOAD_BYTES = 524_288
REPLICATED_EXTRA_BYTES = 65_536
"""Additional bytes beyond `PAYLOAD_BYTES` that are allowed for system subjects."""

ENVELOPE_BYTES = HEADER.size + 255 + PAYLOAD_BYTES + REPLICATED_EXTRA_BYTES
PART_BYTES = 32_768
"""Maximum number of envelope bytes in one part of a large envelope."""
PART = b"ZP\x01\0"
"""Prefix of a part of a large envelope. The total length and the part's offset follow it."""
FEATURES = 1
"""Features that this client supports beyond the first release: envelopes with headers."""
HEADERS_MAX, HEADERS_BYTES_MAX = 64, 8_192
_RAW, _HEADERS = 1, 2
_HEADER_NAME = re.compile(r"[a-z0-9!#$%&'*+.^_`|~-]{1,255}\Z")
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")

_SUBJECT = re.compile(rb"[!-)+-\-/-=?-~]+(\.[!-)+-\-/-=?-~]+)*\Z")


class Kind(enum.IntEnum):
    """The type of an envelope."""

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
    """Bytes that are sent and received unchanged, instead of as MessagePack.

    >>> import zmesh
    >>> zmesh.Raw(b"\\x00\\x01")
    Raw(b'\\x00\\x01')
    """

    def __repr__(self) -> str:
        return f"Raw({bytes(self)!r})"


class Malformed(Exception):
    """An invalid envelope. It is dropped together with the rest of its frame."""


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
    """Keyed by lowercase name."""

    def encode(self) -> bytes:
        """Encodes the envelope, including its checksum."""
        subject, flags, payload = self.subject.encode("ascii"), _RAW if self.raw else 0, self.payload
        if self.headers:
            flags, payload = flags | _HEADERS, _write_headers(self.headers) + payload
        head = [b"ZM", VERSION, self.kind, flags, len(subject), self.code, 0, self.sequence]
        head += [self.request, self.sender, self.to, self.time_left, len(payload), self.sent_at]
        frame = bytearray(HEADER.pack(*head) + subject + payload)
        frame[8:12] = crc32c(bytes(frame)).to_bytes(4, "little")
        return bytes(frame)


def parts(frame: bytes) -> Iterator[bytes]:
    """Splits a large envelope into parts, for a peer that requests them. A small one is unchanged."""
    if len(frame) <= PART_BYTES:
        yield frame
        return
    for at in range(0, len(frame), PART_BYTES):
        yield PART + struct.pack("<II", len(frame), at) + frame[at : at + PART_BYTES]


def decode(frame: bytes) -> Iterator[Envelope]:
    """Yields the envelopes of a frame in order.

    Raises `Malformed` at the first invalid envelope; the preceding ones remain valid.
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
        raise Malformed("wrong magic number or protocol version")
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
        raise Malformed(f"a field is invalid for {kind.name}")
    payload = frame[HEADER.size + subject_bytes :]
    headers: dict[str, str] = {}
    if flags & _HEADERS:
        headers, payload = _read_headers(payload)
    return Envelope(
        kind, sender, to, sequence, request, code, time_left, sent_at,
        subject.decode("ascii"), payload, bool(flags & _RAW), MappingProxyType(headers),
    )  # fmt: skip


def check_headers(headers: Mapping[str, str] | None) -> Mapping[str, str]:
    """Validates application headers, and returns them with lowercase names."""
    checked = {name.lower(): value for name, value in (headers or {}).items()}
    for name, value in checked.items():
        if not _HEADER_NAME.match(name) or _CONTROL.search(value):
            raise error_of("INVALID_ENVELOPE", f"invalid header {name!r}: {value!r}")
    size = len(_write_headers(checked)) - 2
    if len(checked) > HEADERS_MAX or size > HEADERS_BYTES_MAX:
        text = f"{len(checked)} headers of {size} bytes; the limit is {HEADERS_MAX} of {HEADERS_BYTES_MAX}"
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
    """Rejects a malformed subject and, unless ``system`` is set, a reserved one."""
    data = subject.encode("utf-8", "replace")
    if len(data) > 255 or not _SUBJECT.match(data) or (subject.startswith("_") and not system):
        raise error_of("INVALID_SUBJECT", f"subject {subject!r} is malformed or reserved for the system")


def check_pattern(pattern: str) -> None:
    """Rejects an invalid pattern. ``*`` may replace any word of a subject, and ``>`` the last word."""
    *words, last = ("x" if word == "*" else word for word in pattern.split("."))
    subject = ".".join([*words, "x" if last == ">" else last])
    if "*" in subject or ">" in subject:
        raise error_of(
            "INVALID_SUBJECT", f"{pattern[:80]!r}: `*` must be a whole word, and `>` the whole last word"
        )
    check_subject(subject)


def write(value: Any) -> bytes:
    """Encodes a system payload."""
    packed: bytes = msgpack.packb(value)
    return packed


def read(payload: bytes) -> Any:
    """Decodes a system payload. Raises `ValueError` if it is not valid MessagePack."""
    try:
        return msgpack.unpackb(payload, strict_map_key=False) if payload else []
    except Exception as error:  # msgpack raises several unrelated exception types.
        raise ValueError(f"invalid MessagePack: {error}") from error


def pack(value: Any) -> tuple[bytes, bool]:
    """Encodes a payload, and returns whether it is raw. Dataclasses become maps keyed by field name."""
    if isinstance(value, Raw):
        return bytes(value), True
    try:
        packed: bytes = msgpack.packb(value, default=_plain)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise error_of("INVALID_PAYLOAD", f"the payload cannot be encoded as MessagePack: {error}") from error
    return packed, False


def _plain(value: Any) -> Any:
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    if isinstance(value, (set, frozenset)):
        return list(value)
    raise TypeError(f"{type(value).__name__} has no MessagePack representation")


def unpack(payload: bytes, raw: bool) -> Any:
    """Decodes a payload."""
    if raw:
        return Raw(payload)
    try:
        if payload:
            return read(payload)
        raise ValueError("it is empty")
    except ValueError as error:
        raise error_of("INVALID_PAYLOAD", f"the payload cannot be decoded: {error}") from error


class Lateness:
    """Estimates the delay of a link's envelopes from two unsynchronized clocks.

    The smallest clock difference seen in the last one to two minutes is treated as zero delay.
    """

    def __init__(self) -> None:
        self._least: list[int] = []
        self._turned = float("-inf")

    def of(self, sent_at: int, now: float) -> int:
        """Returns the delay, in milliseconds, of an envelope that arrives at ``now``."""
        offset = int(now * 1000) - sent_at
        late = max((_signed(offset - least) for least in self._least), default=0)
        if now - self._turned > 60:
            self._least, self._turned = [offset, *self._least[:1]], now
        elif _signed(offset - self._least[0]) < 0:
            self._least[0] = offset
        return max(late, 0)


def _signed(difference: int) -> int:
    """Returns a clock difference as a signed number; the clocks wrap at 2^32 ms."""
    return (difference + (1 << 31) & 0xFFFFFFFF) - (1 << 31)
