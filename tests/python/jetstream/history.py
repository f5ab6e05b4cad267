"""Checks what clients observed against the final content of a stream.

Values are unique, and the stream keeps them all. Its order is thus the only possible linearization,
and no search is needed.
"""

from __future__ import annotations

from typing import Literal, NamedTuple


class Operation(NamedTuple):
    kind: Literal["write", "read", "conflict", "unknown"]
    began: float
    ended: float
    value: str
    # The sequence that was written or read.
    sequence: int = 0
    # The condition of a compare-and-set.
    expected: int | None = None


def check(operations: list[Operation], stored: list[str]) -> None:
    """Asserts linearizability. `stored` has the values from sequence 1."""
    sequences = {value: sequence for sequence, value in enumerate(stored, 1)}
    assert len(sequences) == len(stored), "a message was stored twice"
    writes = {it.value: it for it in operations if it.kind in ("write", "unknown")}
    for value, sequence in sequences.items():
        assert value in writes, f"{value} was stored, but was refused or never sent"
        assert writes[value].expected in (None, sequence - 1), f"{writes[value]} was stored at {sequence}"
    for it in operations:
        if it.kind in ("write", "read"):
            assert sequences.get(it.value, 0) == it.sequence, f"{it} was lost or moved"

    # Replays real time, and applies each write as late as possible.
    events = [(it.began, False, it) for it in operations]
    events += [(it.ended, True, it) for it in operations if it.kind != "unknown"]
    applied = 0
    for now, has_ended, it in sorted(events, key=lambda event: event[:2]):
        if has_ended:
            # A condition is a sequence that the client has seen, so only a later write can fail it.
            applied = max(applied, (it.expected or 0) + 1 if it.kind == "conflict" else it.sequence)
            assert applied <= len(stored), f"{it} had no conflict"
        elif it.kind == "read":
            assert it.sequence >= applied, f"{it} is stale: {applied} was visible at {now}"
        elif it.value in sequences:
            assert sequences[it.value] > applied, f"{it} is out of order: {applied} was visible at {now}"
