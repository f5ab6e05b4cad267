"""Idempotency keys: the hashes by which the cluster recognizes a repeated write."""

from __future__ import annotations

import hashlib
import json
import numbers
import uuid
from typing import Any, Union

from ._entries import Text
from ._native import encoded

IdempotencyKey = Union[Text, int, uuid.UUID]
"""Something that every retry of a write knows, such as the id of a payment."""


def once(key: IdempotencyKey, scope: str, content: object) -> tuple[int, int]:
    """Returns the hashes of a write's name and content, which are the same in every process.

    ``scope`` is the topic, or empty for the store.
    """
    name = encoded(str(key) if isinstance(key, (int, uuid.UUID)) else key)
    if not name:
        raise ValueError("an idempotency key must not be empty")
    text = json.dumps(content, default=_plain, sort_keys=True)
    return _hash(scope.encode() + b"\0" + name, 16), _hash(text.encode(), 8)


def _plain(value: Any) -> object:
    if isinstance(value, numbers.Real):
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    return encoded(value).hex()


def _hash(data: bytes, size: int) -> int:
    return int.from_bytes(hashlib.sha256(data).digest()[:size], "little")
