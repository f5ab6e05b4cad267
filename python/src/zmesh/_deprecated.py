"""Support for the names that expose encodings of the protocol, which programs do not need."""

from __future__ import annotations

import warnings
from typing import Any


def warn(name: str) -> None:
    """Warns the caller of the deprecated function that calls this."""
    message = f"{name} is deprecated: the package encodes the protocol by itself"
    warnings.warn(message, DeprecationWarning, stacklevel=3)


def taken(fields: Any, size: int) -> Any:
    """Returns bytes as they are, or the next ``size`` bytes of a reader."""
    return fields.take(size) if hasattr(fields, "take") else fields
