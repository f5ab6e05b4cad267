"""Durations and points in time, as arguments."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Union

Duration = Union[float, timedelta]
"""A number is in seconds."""
Moment = Union[float, datetime]
"""A number is in seconds since 1970."""


def seconds(duration: Duration) -> float:
    """Converts a duration for arithmetic. The extension module accepts both forms."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def timestamp(moment: Moment) -> float:
    """Returns the seconds since 1970. As elsewhere in Python, a naive `datetime` is in local time."""
    return moment.timestamp() if isinstance(moment, datetime) else moment
