"""Records and topics of the log."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Union

from ._entries import Text
from ._options import NamedOptions

Item = Union[Text, "tuple[Text | None, Text]", "tuple[Text | None, Text, Mapping[str, str] | None]"]
"""A record to append: a value, a (key, value) pair, or a (key, value, headers) triple."""


@dataclass(frozen=True)
class Record:
    """A record of a topic."""

    offset: int
    key: str | None
    value: bytes
    timestamp: float
    """The append time in seconds since the Unix epoch, according to the producer's clock."""
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)

    @property
    def text(self) -> str:
        """The value as text."""
        return self.value.decode()


@dataclass(frozen=True)
class ScheduledRecord:
    """A record that will be appended when it is due."""

    id: int
    due: float
    """The time in seconds since the Unix epoch."""
    key: str | None
    value: bytes
    headers: Mapping[str, str] = field(hash=False)


@dataclass(frozen=True)
class TopicOptions(NamedOptions):
    """Retention and compaction options of a topic. None means unlimited."""

    max_age: float | None = None
    """Maximum age of a record, in seconds."""
    max_bytes: int | None = None
    max_records: int | None = None
    record_bytes: int = 1 << 20
    """Maximum combined size of a record's key and value, in bytes."""
    compact: int | None = None
    """Enables compaction, which keeps each key's last record: percentage of new records that starts it."""
    compact_after: float = 0
    """Seconds for which a record is exempt from compaction."""
    keep_tombstones: float = 86_400
    """Seconds to retain tombstones: records whose empty value marks their key as deleted."""


@dataclass(frozen=True)
class Topic:
    """A topic's options, offsets and size."""

    name: str
    options: TopicOptions
    first: int
    """The oldest retained offset."""
    next: int
    """The offset of the next record to be appended."""
    bytes: int
    cursors: int


@dataclass(frozen=True)
class QueueHolder:
    """What keeps a record in its topic."""

    kind: str
    """``group``, ``dead_letter``, ``cursor``, or ``copy`` for a mirror or a dump."""
    name: str
    offset: int


@dataclass(frozen=True)
class QueueStatus:
    """The state of a topic as a job queue; see :meth:`Log.configure_queue`."""

    until_consumed: bool
    rejects_when_full: bool
    is_full: bool
    held_by: QueueHolder | None
    """What needs the oldest record that is still needed."""
