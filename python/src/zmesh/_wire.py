"""Binary fields of commands, queries and responses: little-endian integers and length-prefixed bytes."""

from __future__ import annotations

from typing import Union

from .errors import Effect, error_of

Text = Union[str, bytes]


def encoded(value: Text) -> bytes:
    """Encodes text as UTF-8; returns bytes unchanged."""
    return value.encode("utf-8", "surrogateescape") if isinstance(value, str) else bytes(value)


def name(value: bytes) -> str:
    """Decodes a key or name. Invalid UTF-8 round-trips, as it does in file names (PEP 383)."""
    return value.decode("utf-8", "surrogateescape")


def number(value: int, size: int = 8) -> bytes:
    """Encodes an unsigned integer in ``size`` bytes."""
    try:
        return value.to_bytes(size, "little")
    except OverflowError:
        raise error_of("INVALID_PAYLOAD", f"{value} is not in the range 0 to {(1 << 8 * size) - 1}") from None


def sized(value: bytes, size: int) -> bytes:
    """Encodes bytes with a length prefix of ``size`` bytes."""
    return number(len(value), size) + value


class Fields:
    """Reads a response sequentially. ``effect`` is the effect to report if it is truncated."""

    def __init__(self, data: bytes, effect: Effect = "none") -> None:
        self._data, self._at = data, 0
        self._effect = effect

    def take(self, size: int) -> bytes:
        """Reads ``size`` bytes."""
        taken = self._data[self._at : self._at + size]
        if len(taken) != size:
            raise error_of("INVALID_PAYLOAD", "the response is truncated", effect=self._effect)
        self._at += size
        return taken

    def peek(self) -> int:
        """Returns the next byte without consuming it, or -1 at the end."""
        return self._data[self._at] if self else -1

    def is_exactly(self, data: bytes) -> bool:
        """Whether the whole response equals ``data``."""
        return self._data == data

    def number(self, size: int = 8) -> int:
        """Reads an unsigned integer."""
        return int.from_bytes(self.take(size), "little")

    def signed(self) -> int:
        """Reads a signed 64-bit integer."""
        return int.from_bytes(self.take(8), "little", signed=True)

    def sized(self, size: int) -> bytes:
        """Reads length-prefixed bytes."""
        return self.take(self.number(size))

    def rest(self) -> bytes:
        """Reads the remaining bytes."""
        return self.take(len(self._data) - self._at)

    def __bool__(self) -> bool:
        return self._at < len(self._data)
