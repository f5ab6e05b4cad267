"""Chooses among the readings of a payload, by comparing it with what each would have been sent as."""

from __future__ import annotations

from collections import Counter
from typing import Any

from ._payload import plain
from ._typed_text import TypedText


def is_sent_as(candidate: Any, payload: Any) -> bool:
    """Whether sending the candidate gives this payload."""
    return not any(_distance(candidate, payload))


def closest(readings: list[Any], payload: Any) -> int:
    """Returns the index of the best reading. Raises `ValueError` if the payload does not tell."""
    if len(readings) == 1:
        return 0
    ranks = [(_distance(it, payload), not _is_same(it, payload)) for it in readings]
    best, *rivals = (at for at, rank in enumerate(ranks) if rank == min(ranks))
    # No member was sent as an inexact scalar, such as 1 for `float | Decimal`, so none is lost.
    if type(payload) in (dict, list) or is_sent_as(readings[best], payload):
        for rival in rivals:
            if not _is_same(readings[best], readings[rival]):
                first, second = (type(readings[at]).__name__ for at in (best, rival))
                raise ValueError(f"{first} and {second} fit equally: tell them apart with a Literal field")
    return best


def _is_same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and bool(one == other)


def _distance(reading: Any, payload: Any) -> tuple[int, int, int]:
    """Counts the parts of the payload that a reading drops, changes and adds: the worst comes first."""
    counts: Counter[str] = Counter()
    _compare(reading, payload, counts)
    return counts["dropped"], counts["changed"], counts["added"]


def _compare(reading: Any, payload: Any, counts: Counter[str]) -> None:
    if reading is payload:
        return
    if isinstance(reading, (list, tuple)) and isinstance(payload, (list, tuple)):
        counts["changed"] += len(reading) != len(payload)
        for pair in zip(reading, payload):
            _compare(*pair, counts)
    elif isinstance(reading, (set, frozenset)) and isinstance(payload, list):
        # A set is sent in any order.
        _compare(
            sorted(map(_simple, reading), key=repr), sorted(payload, key=lambda it: repr(_simple(it))), counts
        )
    elif isinstance(reading, dict) and isinstance(payload, dict):
        fields = {_simple(key): item for key, item in reading.items()}
        sent = {_simple(key): item for key, item in payload.items()}
        counts["dropped"] += len(sent.keys() - fields.keys())
        counts["added"] += len(fields.keys() - sent.keys())
        for key in fields.keys() & sent.keys():
            _compare(fields[key], sent[key], counts)
    elif isinstance(reading, TypedText):
        # Other languages send the text.
        counts["changed"] += not (reading == payload or _is_same(reading.value, payload))
    elif (simple := _simple(reading)) is not reading:
        _compare(simple, payload, counts)
    else:
        counts["changed"] += not _is_same(reading, payload)


def _simple(value: Any) -> Any:
    if value is None or type(value) in (bool, int, float, str, bytes, list, dict):
        return value
    try:
        return plain(value)
    except (TypeError, ValueError):
        return value
