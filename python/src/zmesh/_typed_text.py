"""The values that travel as their usual text: decimals, UUIDs, addresses, times and durations.

The extension module marks such text in a way that other languages skip. Its syntax names its type.
"""

from __future__ import annotations

import re
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Any, Callable
from uuid import UUID
from zoneinfo import ZoneInfo

TYPES = (Decimal, UUID, datetime, date, time, timedelta, IPv4Address, IPv6Address, IPv4Network, IPv6Network)


class TypedText(str):
    """The text that is sent for a value. That of a time ends with its zone, as in RFC 9557."""

    value: Any

    @classmethod
    def of(cls, value: Any, text: str) -> TypedText:
        """Returns it for a value of `TYPES`, given the text that other languages get."""
        zone = zone_of(value)
        typed = cls(f"{text}[{zone}]" if zone else text)
        typed.value = value
        return typed

    def is_exact(self) -> bool:
        """Whether a receiver restores an equal value."""
        try:
            return bool(restored(self) == self.value)
        except (ArithmeticError, ValueError):
            return False


def typed_text(value: Any) -> TypedText:
    """Returns what is sent for a value of `TYPES`."""
    typed = TypedText.of(value, usual_text(value))
    # A subclass may hold more than its base, as a timestamp of pandas has nanoseconds.
    if type(value) not in TYPES and not typed.is_exact():
        raise ValueError(f"{value!r} would not arrive equal: send its text instead")
    return typed


def usual_text(value: Any) -> str:
    """Returns the text that other languages get for a value of `TYPES`."""
    if isinstance(value, (date, time)):
        return value.isoformat()
    return _duration_text(value) if isinstance(value, timedelta) else str(value)


def zone_of(value: Any) -> str | None:
    """Returns the name of the zone of a time, such as `Europe/Oslo`."""
    zone = getattr(value, "tzinfo", None)
    return zone.key if isinstance(zone, ZoneInfo) else None


def restored(text: str) -> Any:
    """Returns the value of marked text, or the text if its type is unknown."""
    for syntax, parse in _PARSERS:
        if syntax.fullmatch(text):
            return parse(text)
    return text


def parse_datetime(text: str) -> datetime:
    """Reads ISO 8601 text that has a time of day, and may end with a zone."""
    text, zone = _split_zone(text)
    if len(text) <= len("2000-01-01"):
        raise ValueError(f"{text!r} has no time of day")
    instant = datetime.fromisoformat(text)
    if zone is None:
        return instant
    # Converting the instant would move a time that the zone skips, and overflow in the first and last year.
    for fold in (0, 1):
        local = instant.replace(tzinfo=zone, fold=fold)
        if instant.utcoffset() in (None, local.utcoffset()):
            return local
    return instant.astimezone(zone)  # The sender has other rules for this zone.


def parse_time(text: str) -> time:
    """Reads an ISO 8601 time of day, which may end with a zone."""
    text, zone = _split_zone(text)
    clock = time.fromisoformat(text)
    return clock.replace(tzinfo=zone) if zone else clock


def parse_duration(text: str) -> timedelta:
    """Reads an ISO 8601 duration without months. A year has 365 days, as for pydantic, which writes them."""
    match = _DURATION.fullmatch(text)
    if not match:
        raise ValueError(f"{text!r} is no ISO 8601 duration")
    parts = match.groupdict("0")
    duration = timedelta(
        days=365 * int(parts["years"]) + 7 * int(parts["weeks"]) + int(parts["days"]),
        hours=int(parts["hours"]),
        minutes=int(parts["minutes"]),
        seconds=int(parts["seconds"]),
        microseconds=int(parts["fraction"].ljust(6, "0")[:6]),
    )
    return -duration if text.startswith("-") else duration


def _duration_text(duration: timedelta) -> str:
    """Writes no days, because some readers refuse a unit whose length depends on the calendar."""
    sign = "-" if duration < timedelta(0) else ""
    hours, rest = divmod(abs(duration), timedelta(hours=1))
    minutes, rest = divmod(rest, timedelta(minutes=1))
    seconds = f"{rest.seconds}.{rest.microseconds:06}".rstrip("0").rstrip(".")
    parts = ((str(hours), "H"), (str(minutes), "M"), (seconds, "S"))
    text = "".join(number + unit for number, unit in parts if number != "0")
    return f"{sign}PT{text or '0S'}"


def _split_zone(text: str) -> tuple[str, ZoneInfo | None]:
    """Returns the text that `fromisoformat` reads in every version of Python, and the zone."""
    text, _, name = text.removesuffix("]").partition("[")
    text = text.replace("Z", "+00:00")
    try:
        return text, ZoneInfo(name) if name else None
    except (LookupError, OSError):
        raise ValueError(f"the time zone {name!r} is unknown here: install or update tzdata") from None


_DURATION = re.compile(
    r"-?P(?=.)(?:(?P<years>\d+)Y)?(?:(?P<weeks>\d+)W)?(?:(?P<days>\d+)D)?"
    r"(?:T(?=.)(?:(?P<hours>\d+)H)?(?:(?P<minutes>\d+)M)?(?:(?P<seconds>\d+)(?:\.(?P<fraction>\d+))?S)?)?"
)
_ADDRESS = r"(\d+\.\d+\.\d+\.\d+|[0-9a-f]*:[0-9a-f]*:[0-9a-f:.]*(%[^/]+)?)"
_PARSERS: list[tuple[re.Pattern[str], Callable[[str], Any]]] = [
    (re.compile(r"-?(\d+(\.\d+)?([Ee][+-]\d+)?|Infinity|s?NaN\d*)"), Decimal),
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), UUID),
    (re.compile(r"\d{4}-\d\d-\d\dT.+"), parse_datetime),
    (re.compile(r"\d{4}-\d\d-\d\d"), date.fromisoformat),
    (re.compile(r"\d\d:\d\d:\d\d([-+.Z\[].*)?"), parse_time),
    (_DURATION, parse_duration),
    (re.compile(_ADDRESS), ip_address),
    (re.compile(_ADDRESS + r"/\d+"), ip_network),
]
"""The first syntax that matches decides."""
