"""Conditions and operations for transactions; see :meth:`zmesh.Store.transact`.

>>> from zmesh import txn
>>> store.transact(
...     [txn.set("colour", "blue"), txn.add("changes", 1)],
...     when=[txn.compare("colour", "value", "==", "green")],
...     otherwise=[txn.get("colour")],
... )
"""

from __future__ import annotations

import builtins
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

from ._wire import Text, encoded, number, sized
from .errors import error_of

if TYPE_CHECKING:
    from ._entries import Revision


class HeldLease(Protocol):
    """A lease from `zmesh` or `zmesh.aio`."""

    @property
    def id(self) -> Revision:
        """The lease id."""


class HeldLock(Protocol):
    """A lock from `zmesh` or `zmesh.aio`."""

    @property
    def key(self) -> str:
        """The store key that represents the holder."""

    @property
    def token(self) -> Revision:
        """The fencing token: the revision at which the key was created."""


Number = Literal["created", "lease", "revision", "version"]
Comparison = Literal["==", "!=", "<", ">"]


@dataclass(frozen=True)
class Condition:
    """A condition of a transaction."""

    data: bytes
    cluster: str | None = None
    """The cluster that its revision or token belongs to, if known."""


@dataclass(frozen=True)
class Operation:
    """An operation of a transaction."""

    data: bytes
    cluster: str | None = None
    expiry: bytes = b""
    """A step that follows `data`, or replaces it if that is empty, and changes the key's expiry."""


def _unreserved(key: Text) -> bytes:
    data = encoded(key)
    if data.startswith(b"\xffredis/"):
        raise error_of("INVALID_PAYLOAD", "keys that start with \\xffredis/ are reserved")
    return data


def _key(key: Text) -> bytes:
    return sized(_unreserved(key), 2)


def exists(key: Text) -> Condition:
    """Requires that the key exists."""
    return Condition(b"\x01" + _key(key))


def absent(key: Text) -> Condition:
    """Requires that the key does not exist."""
    return Condition(b"\x02" + _key(key))


def held(lock: HeldLock) -> Condition:
    """Requires that the lock is still held; otherwise the transaction raises :class:`zmesh.LockLost`."""
    return Condition(b"\x03" + _key(lock.key) + number(lock.token), lock.token.cluster)


def compare(key: Text, field: Number | Literal["value"], how: Comparison, value: int | Text) -> Condition:
    """Compares a key's value or one of its numeric fields. The numeric fields of a missing key are 0.

    >>> txn.compare("colour", "revision", "==", 7)
    >>> txn.compare("colour", "value", "!=", "blue")
    """
    if field == "value":
        if isinstance(value, int) or how not in ("==", "!="):
            raise TypeError("a value must be text or bytes, and can only be compared with == or !=")
        return Condition(b"\x05" + _key(key) + number(how == "==", 1) + sized(encoded(value), 4))
    if not isinstance(value, int):
        raise TypeError(f"the {field} field of a key must be compared with an integer")
    which = {"created": 1, "lease": 2, "revision": 3, "version": 4}[field]
    comparison = {"==": 1, ">": 2, "<": 3, "!=": 4}[how]
    head = b"\x04" + _key(key) + number(which, 1) + number(comparison, 1)
    return Condition(head + number(value), getattr(value, "cluster", None))


def set(
    key: Text,
    value: Text,
    *,
    lease: HeldLease | None = None,
    previous: bool = False,
    ttl: float | None = None,
) -> Operation:
    """Sets a key, for ``ttl`` seconds if given. The result is None or, with ``previous``, the old entry."""
    head = b"\x01" + number(previous, 1) + number(lease.id if lease else 0)
    data = head + _key(key) + sized(encoded(value), 4)
    return Operation(
        data, lease.id.cluster if lease else None, b"" if ttl is None else expire(key, ttl).expiry
    )


def expire(key: Text, ttl: float) -> Operation:
    """Makes a key expire after ``ttl`` seconds. The result is whether the key exists."""
    if not 0 < ttl < math.inf:
        raise ValueError(f"a TTL must be a finite number of seconds above 0, not {ttl}")
    # Rounded up, so that no key expires early.
    return Operation(b"", expiry=b"\x07" + _key(key) + b"\x01" + number(math.ceil(ttl * 1000)))


def persist(key: Text) -> Operation:
    """Removes a key's expiry. The result is whether the key exists."""
    return Operation(b"", expiry=b"\x07" + _key(key) + b"\x00" + number(0))


def clear(key: Text, *, previous: bool = False) -> Operation:
    """Deletes a key. The result is whether it existed or, with ``previous``, the previous entry."""
    return Operation(b"\x02" + number(previous, 1) + _key(key))


def clear_all(prefix: Text) -> Operation:
    """Deletes up to 4,096 keys with this prefix. The result is the number of deleted keys."""
    return Operation(b"\x03" + range_of(prefix))


def add(key: Text, amount: int = 1) -> Operation:
    """Adds to a counter, which is stored as a decimal number. The result is the new value."""
    try:
        return Operation(b"\x04" + amount.to_bytes(8, "little", signed=True) + _key(key))
    except OverflowError:
        raise ValueError(f"{amount} does not fit in a signed 64-bit integer") from None


def get(key: Text) -> Operation:
    """Reads a key. The result is its entry, or None."""
    return Operation(b"\x05" + _key(key))


def range_of(prefix: Text) -> bytes:
    """Encodes the range of all keys with this prefix."""
    first = encoded(prefix)
    end = first.rstrip(b"\xff")
    behind = end[:-1] + builtins.bytes([end[-1] + 1]) if end else b""
    return sized(first, 2) + sized(behind, 2)
