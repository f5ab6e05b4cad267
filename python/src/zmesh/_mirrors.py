"""The mirrors whose target is a cluster, and the result of their promotion."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Literal


@dataclass(frozen=True)
class Mirror:
    """A copy of another cluster's topic or keys, which `zmesh mirror` keeps current."""

    kind: Literal["keys", "topic"]
    name: str
    """The topic, or the prefix of the keys."""
    state: Literal["copying", "following", "no_contact", "promoted"]
    lag: int
    """In records for a topic, and in revisions of the source for keys."""
    silent_seconds: int
    """The time since the mirror's last report."""
    lag_seconds: float | None = None
    """For a standby of a whole cluster, the time whose writes a promotion could lose."""


@dataclass(frozen=True)
class Promotion:
    """What a promotion has made writable. The data is writable whether or not it is consistent."""

    consistent: bool
    """Whether keys, records and processed jobs are one state of the source."""
    mirrors: list[dict[str, Any]]
    """The result for each mirror, as `zmesh mirror promote --json` prints it."""
    omitted: dict[str, str]
    """What the source had and this cluster lacks, and why."""
    applied_policy: bool
    """Whether this call has applied the source's access policy."""


def mirrors_of(reply: str) -> list[Mirror]:
    """Reads a member's list of mirrors."""
    found = json.loads(reply)["mirrors"]
    return [
        Mirror(it["kind"], it["name"], it["state"], it["lag"], it["silent_seconds"], it.get("lag_seconds"))
        for it in found
    ]


def promotion_of(reply: str) -> Promotion:
    """Reads a member's result of a promotion."""
    it = json.loads(reply)
    return Promotion(it["consistent"], it["mirrors"], it["omitted"], it["applied_policy"])
