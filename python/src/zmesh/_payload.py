"""Payloads: the Python types that the extension module does not encode by itself."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import uuid
from collections.abc import Mapping
from decimal import Decimal
from typing import Any


class Raw(bytes):
    """Bytes that are sent and received unchanged, instead of as MessagePack.

    >>> import zmesh
    >>> zmesh.Raw(b"\\x00\\x01")
    Raw(b'\\x00\\x01')
    """

    def __repr__(self) -> str:
        return f"Raw({bytes(self)!r})"


def plain(value: Any) -> Any:
    """Simplifies a value by one step, to the form that JSON APIs commonly give it."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, (datetime.date, datetime.time)):
        return value.isoformat()
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if isinstance(value, (Decimal, uuid.UUID)):
        return str(value)
    if isinstance(value, Mapping):
        return dict(value.items())
    if isinstance(value, (set, frozenset)):
        return list(value)
    if isinstance(value, memoryview):
        return value.tobytes()
    if hasattr(type(value), "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    raise TypeError(f"a value of type {type(value).__name__} cannot be a payload")
