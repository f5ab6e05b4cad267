"""Conditions and operations for transactions; see :meth:`zmesh.Kv.transact`.

>>> from zmesh import txn
>>> kv.transact(
...     [txn.set("colour", "blue"), txn.add("changes", 1)],
...     when=[txn.compare("colour", "value", "==", "green")],
...     otherwise=[txn.get("colour")],
... )
"""

from __future__ import annotations

import functools
import math
import operator
import secrets
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Protocol, get_args

from . import _native
from ._entries import Revision, Text
from ._job_values import new_batch, new_jobs
from ._native import encoded
from ._time import Duration, Moment, seconds, timestamp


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


class _Delivery(Protocol):
    """A delivery from `zmesh` or `zmesh.aio`."""

    @property
    def processed(self) -> bool: ...
    @property
    def lost(self) -> bool: ...


Number = Literal["created", "lease", "revision", "version"]
Comparison = Literal["==", "!=", "<", ">"]


@dataclass(frozen=True)
class Condition:
    """A condition of a transaction."""

    kind: str
    key: bytes
    how: Comparison = "=="
    operand: int | bytes = 0
    cluster: str | None = None
    """The cluster that its revision or token belongs to, if known."""


@dataclass(frozen=True)
class Operation:
    """An operation of a transaction."""

    kind: str
    key: bytes
    operand: int | bytes = 0
    previous: bool = False
    ttl: float | None = None
    lease: int | None = None
    cluster: str | None = None
    """The cluster that its lease belongs to."""
    subject: object = None
    """The delivery to acknowledge, the topic and the record to append, or the jobs to enqueue."""


class Enqueueing(Operation):
    """An operation that enqueues; see :func:`enqueue` and :func:`fan_out`."""

    @functools.cached_property
    def id(self) -> str:
        """The id of its job, before the commit. Once it is read, only one transaction may use this.

        A first read after a transaction raises :class:`RuntimeError`: the outcome's ``results`` have the id.
        """
        if "_was_used" in vars(self):
            raise RuntimeError(
                "a transaction has already given this job an id: take it from the outcome's results"
            )
        return f"{time.time_ns() // 1_000_000 << 84 | secrets.randbits(84):032x}"


def _checked(ttl: Duration) -> float:
    ttl = seconds(ttl)
    if not 0 < ttl < math.inf:
        raise ValueError(f"a TTL must be a finite number of seconds above 0, not {ttl}")
    return max(ttl, 0.001)


def exists(key: Text) -> Condition:
    """Requires that the key exists."""
    return Condition("exists", encoded(key))


def absent(key: Text) -> Condition:
    """Requires that the key does not exist."""
    return Condition("absent", encoded(key))


def held(lock: HeldLock) -> Condition:
    """Requires that the lock is still held; otherwise the transaction raises :class:`zmesh.LockLost`."""
    return Condition("held", encoded(lock.key), operand=lock.token, cluster=lock.token.cluster)


def compare(key: Text, field: Number | Literal["value"], how: Comparison, value: int | Text) -> Condition:
    """Compares a key's value or one of its numeric fields. The numeric fields of a missing key are 0.

    >>> txn.compare("colour", "revision", "==", 7)
    >>> txn.compare("colour", "value", "!=", "blue")
    """
    if field == "value":
        if isinstance(value, int) or how not in ("==", "!="):
            raise TypeError("a value must be text or bytes, and can only be compared with == or !=")
        return Condition(field, encoded(key), how, encoded(value))
    if not isinstance(value, int):
        raise TypeError(f"the {field} field of a key must be compared with an integer")
    if field not in get_args(Number) or how not in get_args(Comparison):
        raise ValueError(f"cannot compare the field {field!r} with {how!r}")
    return Condition(field, encoded(key), how, value, getattr(value, "cluster", None))


def set(
    key: Text,
    value: Text,
    *,
    lease: HeldLease | None = None,
    previous: bool = False,
    ttl: Duration | None = None,
) -> Operation:
    """Sets a key, for ``ttl`` seconds if given. The result is None or, with ``previous``, the old entry."""
    ttl = None if ttl is None else _checked(ttl)
    lease_id, cluster = (None, None) if lease is None else (lease.id, lease.id.cluster)
    return Operation("set", encoded(key), encoded(value), previous, ttl, lease_id, cluster)


def expire(key: Text, ttl: Duration) -> Operation:
    """Makes a key expire after ``ttl`` seconds. The result is whether the key exists."""
    return Operation("expire", encoded(key), ttl=_checked(ttl))


def persist(key: Text) -> Operation:
    """Removes a key's expiry. The result is whether the key exists."""
    return Operation("expire", encoded(key))


def clear(key: Text, *, previous: bool = False) -> Operation:
    """Deletes a key. The result is whether it existed or, with ``previous``, the previous entry."""
    return Operation("clear", encoded(key), previous=previous)


def clear_all(prefix: Text) -> Operation:
    """Deletes all keys with this prefix. The result is their number.

    Beside other operations, more keys than the history holds fail with ``PAYLOAD_TOO_LARGE``.
    """
    return Operation("clear_all", encoded(prefix))


def add(key: Text, amount: int = 1) -> Operation:
    """Adds to a counter, which is stored as a decimal number. The result is the new value."""
    if not -(1 << 63) <= operator.index(amount) < 1 << 63:
        raise ValueError(f"{amount} does not fit in a signed 64-bit integer")
    return Operation("add", encoded(key), amount)


def get(key: Text) -> Operation:
    """Reads a key. The result is its entry, or None."""
    return Operation("get", encoded(key))


def append(
    topic: str, value: Text, *, key: Text | None = None, headers: Mapping[str, str] | None = None
) -> Operation:
    """Appends a record, exactly once; see :class:`zmesh.Outbox`. The result is None."""
    record = None if key is None else encoded(key), encoded(value), dict(headers or {})
    return Operation("append", b"", subject=(topic, record))


def schedule(
    topic: str,
    value: Text,
    *,
    after: Duration | None = None,
    at: Moment | None = None,
    key: Text | None = None,
    headers: Mapping[str, str] | None = None,
) -> Operation:
    """Appends a record ``after`` some seconds or ``at`` a Unix time, exactly once. The result is None."""
    when = seconds(after) if after is not None else None if at is None else timestamp(at)
    if when is None or None not in (after, at):
        raise TypeError("give either `after` or `at`")
    record = None if key is None else encoded(key), encoded(value), dict(headers or {})
    return Operation("schedule", b"", subject=(topic, record, when, at is None))


def enqueue(
    queue: str,
    payload: object = None,
    *,
    after: Duration | None = None,
    at: Moment | None = None,
    key: Text | None = None,
    headers: Mapping[str, str] | None = None,
    keep_result: Duration = 3_600,
) -> Enqueueing:
    """Enqueues a job as :meth:`zmesh.Queue.enqueue` does, exactly once. The result is its id.

    >>> outcome = kv.transact([txn.set("user/ada", "new"), txn.enqueue("mails", "ada@example.com")])
    >>> node.queue("mails").job(outcome.results[1]).status().state
    'waiting'
    """
    return Enqueueing(
        "enqueue", b"", subject=new_jobs(queue, [payload], key, headers, keep_result, after, at)
    )


def fan_out(
    queue: str,
    payloads: Iterable[object],
    *,
    then: tuple[str, object],
    key: Text | None = None,
    headers: Mapping[str, str] | None = None,
    keep_result: Duration = 3_600,
) -> Enqueueing:
    """Enqueues a batch as :meth:`zmesh.Queue.fan_out` does, exactly once. It must fit into one message.

    The result is the id of the job that follows it.
    """
    return Enqueueing("enqueue", b"", subject=new_batch(queue, payloads, then, key, headers, keep_result))


def ack(job: _Delivery, *, result: object = ...) -> Operation:
    """Acknowledges a delivery, and stores the ``result`` of an enqueued job. Its own result is None.

    If any consumer has processed the record before, the whole transaction is skipped; see
    :attr:`zmesh.Outcome.was_processed`. So it is safe to repeat after an unknown outcome.
    """
    delivery: Any = getattr(job, "_inner", job)
    if result is not ... and delivery._native.wants_result():
        delivery._has_result = True
        return Operation("ack", b"", _native.encode_job(result), subject=delivery._native)
    return Operation("ack", b"", subject=delivery._native)
