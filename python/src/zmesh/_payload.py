"""Payloads: the Python types that the extension module does not encode by itself."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import math
import numbers
import uuid
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any

UNSET_HEADER = "zmesh-unset"
"""Lists the unset fields of a pydantic model. The payload has their defaults, for any receiver."""
_UNSET_BYTES_MAX = 4_096
"""Half of the limit for all headers of a message."""
_UNSET_DEPTH_MAX = 16
_BUILT_IN = frozenset((bool, bytes, dict, float, int, list, str, tuple, type(None)))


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
        if datetime.timedelta(seconds=value.total_seconds()) != value:
            raise ValueError(f"{value!r} is too long to be sent exactly as seconds")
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
        return _dumped(value)
    if isinstance(value, numbers.Integral):
        return int(value)
    if getattr(getattr(value, "dtype", None), "kind", None) in ("b", "f", "i", "u"):
        return value.tolist()  # A number or an array of numpy.
    raise TypeError(f"a value of type {type(value).__name__} cannot be a payload")


def with_unset(headers: Mapping[str, str] | None, payload: Any) -> Mapping[str, str] | None:
    """Adds `UNSET_HEADER` to the headers of a request, if its payload is a model that needs it."""
    if not _is_model(payload):
        return headers
    paths = ",".join(_unset(payload, _UNSET_DEPTH_MAX))
    return (
        {**(headers or {}), UNSET_HEADER: paths} if 0 < len(paths.encode()) <= _UNSET_BYTES_MAX else headers
    )


def mark_unset(payload: Any, paths: str) -> None:
    """Applies `UNSET_HEADER` to a model that was read."""
    for path in paths.split(",") if paths else ():
        *outer, name = path.split(".")
        model = payload
        for step in outer:
            model = vars(model).get(step) if _is_model(model) else None
        if _is_model(model):
            model.model_fields_set.discard(name)


def _is_model(value: Any) -> bool:
    # Looking for a missing attribute of a type raises an exception inside, which is slow.
    return type(value) not in _BUILT_IN and hasattr(type(value), "model_fields_set")


def _unset(model: Any, depth: int) -> Iterator[str]:
    for name in type(model).model_fields:
        if name not in model.model_fields_set:
            yield name
        if depth and _is_model(inner := vars(model).get(name)):
            yield from (f"{name}.{path}" for path in _unset(inner, depth - 1))


def _dumped(model: Any) -> Any:
    """Returns a pydantic model's JSON form, with the parts that JSON would alter in their Python form."""
    parts = beyond_json(model)
    if not parts:
        return model.model_dump(mode="json", by_alias=True)
    exact = model.model_dump(by_alias=True)
    if parts is True:
        return _revealed(exact)
    return _merged(model.model_dump(mode="json", by_alias=True, exclude=parts), exact)


def beyond_json(value: Any) -> Any:
    """Returns the parts that JSON would alter, in the form of pydantic's `exclude`: `True` is all."""
    if value is None or isinstance(value, (str, int)):
        return False
    if isinstance(value, float):
        return not math.isfinite(value)
    if isinstance(value, (bytes, bytearray)) or hasattr(value, "get_secret_value"):
        return True
    if isinstance(value, (set, frozenset, deque)):
        return any(map(beyond_json, value))
    if isinstance(value, (list, tuple)):
        parts = _parts(enumerate(value))
        return True in parts.values() or parts  # Leaving out an item would move the others.
    if isinstance(value, Mapping):
        has_other_keys = any(key is None or isinstance(key, (int, float, bytes, tuple)) for key in value)
        parts = _parts(value.items())
        return has_other_keys or any(type(key) is not str for key in parts) or parts
    if getattr(value, "__pydantic_root_model__", False):
        return beyond_json(value.root)
    if hasattr(type(value), "model_dump"):
        return _parts([*vars(value).items(), *(value.model_extra or {}).items()])
    return dataclasses.is_dataclass(type(value)) and _parts(plain(value).items())


def _parts(items: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    return {key: parts for key, item in items if (parts := beyond_json(item))}


def _merged(json: Any, exact: Any) -> Any:
    """Fills the gaps of a JSON form from the Python form."""
    if isinstance(json, dict) and isinstance(exact, dict) and all(type(key) is str for key in exact):
        return json | {
            key: _merged(json[key], it) if key in json else _revealed(it) for key, it in exact.items()
        }
    if isinstance(json, list) and isinstance(exact, (list, tuple)) and len(json) == len(exact):
        return list(map(_merged, json, exact))
    return _revealed(exact) if beyond_json(exact) is True else json


def _revealed(value: Any) -> Any:
    """Simplifies a part of a model's Python form."""
    from pydantic_core import to_jsonable_python

    if hasattr(value, "get_secret_value"):
        return _revealed(value.get_secret_value())
    if isinstance(value, Mapping):
        return {_revealed(key): _revealed(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        return tuple(map(_revealed, value))
    return value if isinstance(value, (float, bytes, bytearray)) else to_jsonable_python(value)
