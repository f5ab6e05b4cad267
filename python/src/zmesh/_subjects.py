"""The methods of `Log` for topics with a subject index, which know each record by its key."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from ._entries import Text
from ._log_base import LogBase
from ._native import TopicSubjects
from ._options import NamedOptions, unless_missing
from ._records import Record
from ._time import Duration, seconds
from ._tracing import traced


@dataclass(frozen=True)
class SubjectOptions(NamedOptions):
    """What a topic with a subject index keeps. Its limits are exact, and None means unlimited."""

    retention: Literal["limits", "interest", "work_queue"] = "limits"
    """``interest`` removes a record when no consumer group needs it, ``work_queue`` when it is finished."""
    max_age: float | None = None
    """The age at which a record is removed, in seconds."""
    max_bytes: int | None = None
    max_records: int | None = None
    max_per_subject: int | None = None
    rejects_when_full: bool = False
    """Rejects appends at ``max_bytes`` and ``max_records``, instead of removing the oldest records."""
    id_window: float = 120
    """Seconds for which the id of a record prevents another with that id."""


@dataclass(frozen=True)
class SubjectStatus:
    """The options and the exact counts of a subject index."""

    options: SubjectOptions
    first: int
    """The offset of the oldest record."""
    next: int
    """The offset of the next record to be appended."""
    records: int
    bytes: int
    subjects: int


_DEFAULTS = SubjectOptions()


class SubjectLog(LogBase):
    """A subject is words separated by dots. In a pattern, ``*`` is one word, and a final ``>`` the rest."""

    async def configure_subjects(
        self, topic: str, options: SubjectOptions = _DEFAULTS, *, timeout: Duration | None = None
    ) -> SubjectStatus:
        """Gives a new or empty topic a subject index, or changes the options that ``options`` names.

        Lower limits remove records, except those at which ``rejects_when_full`` refuses new ones.

        >>> (await log.configure_subjects("prices", zmesh.SubjectOptions(max_per_subject=5))).records
        0
        """
        # A topic without an index refuses the query.
        if present := await unless_missing(self.subject_status(topic, timeout=timeout), "REFUSED"):
            options = options._applied_to(present.options)
        row = await self._runtime.wait(TopicSubjects(self._native, topic, timeout).configure(options))
        return SubjectStatus(SubjectOptions(*row[0]), *row[1:])

    async def subject_status(self, topic: str, *, timeout: Duration | None = None) -> SubjectStatus:
        """Returns the options and the exact counts of a topic's subject index.

        >>> (await log.subject_status("prices")).subjects
        1
        """
        row = await self._runtime.wait(TopicSubjects(self._native, topic, timeout).status())
        return SubjectStatus(SubjectOptions(*row[0]), *row[1:])

    async def append_to_subject(
        self,
        topic: str,
        subject: str,
        value: Text,
        *,
        headers: Mapping[str, str] | None = None,
        id: str | None = None,
        ttl: Duration | None = None,
        expect_last: int | Literal["any"] | None = "any",
        timeout: Duration | None = None,
    ) -> int:
        """Appends a record to a topic with a subject index, and returns its offset.

        :param id: if a recent record had this id, append nothing and return the offset of that one
        :param ttl: remove the record after this many seconds
        :param expect_last: the offset of the subject's last record, or None if it must have none; raises
            :class:`Conflict` on a mismatch

        >>> await log.append_to_subject("prices", "eu.tea", "4", expect_last=None)
        0
        """
        headers = dict(headers or {})
        if id is not None:
            headers["zmesh-id"] = id
        if ttl is not None:
            if not 0 < seconds(ttl) < math.inf:
                raise ValueError("ttl must be positive and finite")
            headers["zmesh-ttl"] = str(math.ceil(seconds(ttl) * 1000))
        end = None if expect_last == "any" else 0 if expect_last is None else expect_last + 1
        record = subject, value, traced(headers)
        return await self._runtime.wait(TopicSubjects(self._native, topic, timeout).append(record, end))

    async def last_of(self, topic: str, pattern: str, *, timeout: Duration | None = None) -> Record | None:
        """Returns the last record whose subject matches, or None. The read is linearizable.

        >>> record = await log.last_of("prices", "eu.tea")
        """
        return await self._runtime.wait(TopicSubjects(self._native, topic, timeout).last(pattern))

    async def subject_counts(
        self, topic: str, pattern: str = ">", *, timeout: Duration | None = None
    ) -> dict[str, int]:
        """Returns the number of records of each subject that matches.

        >>> await log.subject_counts("prices", "eu.*")
        {'eu.tea': 1}
        """
        return dict(await self._runtime.wait(TopicSubjects(self._native, topic, timeout).counts(pattern)))

    async def purge(
        self,
        topic: str,
        pattern: str,
        *,
        before: int | None = None,
        keep: int = 0,
        timeout: Duration | None = None,
    ) -> int:
        """Removes the records whose subjects match, and returns their number.

        :param before: remove only those before this offset
        :param keep: keep this many of the newest, instead of ``before``

        >>> await log.purge("prices", "eu.>")
        1
        """
        if before is not None and keep:
            raise TypeError("give either `before` or `keep`")
        operation = TopicSubjects(self._native, topic, timeout).purge(pattern, before, keep)
        return await self._runtime.wait(operation)

    async def remove(self, topic: str, offset: int, *, timeout: Duration | None = None) -> bool:
        """Removes one record of a topic with a subject index. Returns whether it existed.

        >>> await log.remove("prices", 7)
        False
        """
        return await self._runtime.wait(TopicSubjects(self._native, topic, timeout).remove(offset))
