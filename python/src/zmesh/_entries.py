"""Store response types and their decoding."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ._service import OUTDATED, Answer
from ._wire import Fields, name
from .errors import error_of

_KINDS = ("string", "hash", "list", "set", "zset", "stream")
_DESCRIPTION = re.compile(rb"\((hash|list|set|zset|stream) of length (\d{1,20})\)")
_MIRRORED = (255, 3)
"""The operation index and failure number of the refusal by a mirror."""
_REFUSALS = {
    1: "a key must be 1 to 4096 bytes",
    2: "the command is truncated or has trailing bytes",
    3: "unknown command number",
    4: "a value is limited to 8 MiB",
    5: "a transaction is limited to 128 conditions and operations",
    6: "keys that start with \\xffredis/ are reserved",
    7: "a TTL must be greater than zero",
}
_FAILURES = {
    1: ("BEHIND", "the store is at revision {}, behind the requested revision"),
    2: ("COMPACTED", "compacted: the oldest available revision is {}"),
    3: ("FENCED", "the lock is not held with this token"),
    4: ("QUOTA_EXCEEDED", "too many leases, or too many keys are attached to the lease"),
    5: ("LEASE_NOT_FOUND", "there is no lease {}"),
    6: ("NOT_A_NUMBER", "the value is not a counter, or the sum would overflow"),
    7: ("QUOTA_EXCEEDED", "the store is limited to {} bytes"),
    8: ("PAYLOAD_TOO_LARGE", "the results of the transaction are too large"),
    9: ("NOT_FOUND", "step {} refers to a collection that does not exist"),
    10: ("OUTDATED", OUTDATED),
    11: ("WRONG_TYPE", "the key holds a collection"),
}
_NEXT_STEPS = {4: "end unused leases, and give expiring keys a `ttl` instead of a lease"}


class Revision(int):
    """The revision number of a change, which is valid in only one cluster.

    It is an `int`. To persist it with its cluster id, store :attr:`text` and read it back with :meth:`parse`.
    It then cannot be mistaken for a revision of another cluster.
    """

    cluster: str | None

    def __new__(cls, value: int, cluster: str | None = None) -> Revision:
        revision = super().__new__(cls, value)
        revision.cluster = cluster
        return revision

    @property
    def text(self) -> str:
        """The revision as ``REVISION@CLUSTER``."""
        return f"{int(self)}@{self.cluster}" if self.cluster else str(int(self))

    @classmethod
    def parse(cls, text: str) -> Revision:
        """Parses the format of :attr:`text`.

        >>> zmesh.Revision.parse("7@b1847635-1c02-9dc0-541f-2e91234098e8")
        7
        """
        value, _, cluster = text.strip().partition("@")
        return cls(int(value), cluster or None)


@dataclass(frozen=True)
class Entry:
    """A key with its value and metadata."""

    key: str
    value: bytes
    """The value of a string. For a collection, a description such as ``(hash of length 3)``."""
    revision: Revision
    """The revision of the latest change."""
    created: Revision
    """The revision at which the key was created."""
    version: int
    """Starts at 1 when the key is created, and increases with each change."""
    lease: int
    """The id of the lease that the key is attached to, or 0."""
    kind: str = "string"
    """The type: ``string``, or one of the collections ``hash``, ``list``, ``set``, ``zset``, ``stream``."""
    length: int = 0
    """The number of elements of a collection."""
    ttl: float | None = field(default=None, compare=False)
    """Seconds until the key expires, if it does. Watches and transactions do not report it."""
    expires_at: float | None = field(default=None, compare=False)
    """When the key expires, in seconds since the Unix epoch. Reported whenever `ttl` is."""

    @property
    def text(self) -> str:
        """The value as text."""
        return self.value.decode()


@dataclass(frozen=True)
class Change:
    """A change to one key."""

    key: str
    value: bytes | None
    """The new value, as in :attr:`Entry.value`; None if the key was deleted or has expired."""
    revision: Revision
    entry: Entry | None
    previous: Entry | None
    """The previous entry, if the watch was started with ``previous=True``."""


@dataclass(frozen=True)
class Outcome:
    """The result of a transaction. It is truthy if the conditions held."""

    ok: bool
    revision: Revision
    """The store's revision after the transaction."""
    results: list[Any]
    """One result per operation, as documented in `zmesh.txn`."""
    failed: int | None = None
    """The zero-based index of the condition that did not hold."""

    def __bool__(self) -> bool:
        return self.ok


def checked(answer: Answer) -> Answer:
    """Raises an error if the store refused the request; otherwise returns the response."""
    kind = answer.fields.peek()
    if kind == 3:
        answer.fields.number(1)
        raise error_of(
            "INVALID_PAYLOAD", _REFUSALS.get(answer.fields.number(1), "the store refused the request")
        )
    if kind == 10:
        operation, failure = answer.fields.take(3)[1:]
        detail = answer.fields.number()
        if (operation, failure) == _MIRRORED:
            text = "the key is a mirror of a key in another cluster, and only `zmesh mirror` changes it"
            raise error_of("REFUSED", text, next_step="write the key in the source cluster")
        code, text = _FAILURES.get(failure, ("INVALID_PAYLOAD", "the store refused the request"))
        raise error_of(code, text.format(detail), detail=detail, next_step=_NEXT_STEPS.get(failure, ""))
    return answer


class Annotations(NamedTuple):
    """What the response to a logical query says about the types and expiry times of its entries."""

    now: int
    """The store's clock in milliseconds, or 0 if it was not reported."""
    attributes: dict[int, dict[str, Any]]
    """Fields of `Entry`, by the position of the entry."""

    @classmethod
    def read(cls, fields: Fields) -> Annotations:
        """Reads the annotations in front of a response, if there are any."""
        if fields.peek() != 12:
            return cls(0, {})
        fields.number(1)
        now, ahead, attributes = fields.number(), fields.number(), {}
        for _ in range(fields.number(4)):
            position, kind = fields.number(4), fields.number(1)
            expiry, length = fields.number(), fields.number()
            if kind >= len(_KINDS):
                raise error_of("INVALID_PAYLOAD", f"unknown key type {kind}", next_step="update the client")
            attributes[position] = {
                "kind": _KINDS[kind],
                "length": length,
                "ttl": max(0, expiry - (now or time.time() * 1000)) / 1000 if expiry else None,
                "expires_at": (expiry - ahead) / 1000 if expiry else None,
            }
        return cls(now, attributes)

    def apply(self, entry: Entry, position: int) -> Entry:
        """Returns the entry with its attributes."""
        return replace(entry, **self.attributes[position]) if position in self.attributes else entry


def as_collection(entry: Entry) -> Entry | None:
    """Returns the entry as a collection, if its value could be the description of one."""
    found = _DESCRIPTION.fullmatch(entry.value)
    return replace(entry, kind=found[1].decode(), length=int(found[2])) if found else None


def entry_of(fields: Fields, cluster: str) -> Entry:
    key = name(fields.sized(2))
    revision, created = Revision(fields.number(), cluster), Revision(fields.number(), cluster)
    version, lease = fields.number(), fields.number()
    return Entry(key, fields.sized(4), revision, created, version, lease)


def optional(fields: Fields, cluster: str) -> Entry | None:
    return entry_of(fields, cluster) if fields.number(1) else None


def page(fields: Fields, cluster: str) -> tuple[Revision, int, bytes, list[Entry]]:
    revision, count, further = Revision(fields.number(), cluster), fields.number(), fields.sized(2)
    return revision, count, further, [entry_of(fields, cluster) for _ in range(fields.number(4))]


def result(fields: Fields, cluster: str) -> Any:
    kind = fields.number(1)
    if kind == 1:
        return fields.signed()
    if kind == 2:
        was_there, previous = fields.number(1), optional(fields, cluster)
        return previous or bool(was_there)
    if kind == 3:
        count = fields.number(4)
        fields.number(1)
        return count
    if kind == 5:
        return page(fields, cluster)[3]
    return optional(fields, cluster)
