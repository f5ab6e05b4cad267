"""The results of the store's operations."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Union

if TYPE_CHECKING:
    from ._native import Committed

Text = Union[str, bytes, bytearray, memoryview]
"""A key or a value. Text is encoded as UTF-8; any other type is a `TypeError`."""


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

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Revision:
            # Few callers read the revisions of a listing, and each costs more than its entry.
            if name not in ("revision", "created"):
                raise AttributeError(f"'Entry' object has no attribute {name!r}")
            cluster, revision, created = self._revisions
            return Revision(revision if name == "revision" else created, cluster)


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

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Revision:
            # As for an entry.
            if name != "revision":
                raise AttributeError(f"'Change' object has no attribute {name!r}")
            return Revision(*self._revision)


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
    was_processed: bool = False
    """Whether it was skipped because a job that it acknowledges had been processed. It is then `ok`, and
    :attr:`Delivery.processed` distinguishes that job from any others."""
    _committed: Committed | None = field(default=None, compare=False, repr=False)

    def __bool__(self) -> bool:
        return self.ok
