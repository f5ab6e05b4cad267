"""Payloads: the Python types that the extension module does not encode by itself."""

from __future__ import annotations

import dataclasses
import enum
import math
import numbers
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from ._typed_text import TYPES, TypedText, typed_text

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
    if isinstance(value, TYPES):
        return typed_text(value)
    if isinstance(value, Mapping):
        return dict(value.items())
    if isinstance(value, (set, frozenset)):
        return list(value)
    if isinstance(value, memoryview):
        return value.tobytes()
    if hasattr(type(value), "model_dump"):
        return _dumped(value)
    if hasattr(value, "dtype"):
        return _number_of_numpy(value)
    if isinstance(value, numbers.Integral):
        return int(value)
    raise TypeError(f"a value of type {type(value).__name__} cannot be a payload")


def _number_of_numpy(value: Any) -> Any:
    if getattr(value, "ndim", 0):
        raise TypeError("an array would arrive as a list, whose `+` and `*` differ: send its `tolist()`")
    if getattr(value.dtype, "kind", None) not in ("b", "f", "i", "u"):
        raise TypeError(f"a value of type {value.dtype} cannot be a payload")
    return value.tolist()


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
    if parts is True:
        exact = model.model_dump(by_alias=True)
        return _typed(_revealed(exact), exact)
    json = model.model_dump(mode="json", by_alias=True, exclude=parts or None)
    if parts:
        exact = model.model_dump(by_alias=True)
        return _typed(_merged(json, exact), exact)
    try:
        exact = model.model_dump(by_alias=True, warnings=False)
    except TypeError:  # A set of models has no Python form.
        return json
    return json if json == exact else _typed(json, exact)


def _typed(json: Any, exact: Any) -> Any:
    """Marks each text of a JSON form from which a receiver restores the value of the Python form."""
    if isinstance(json, str) and isinstance(exact, TYPES):
        typed = TypedText.of(exact, json)
        return typed if typed.is_exact() else json
    if isinstance(json, dict) and isinstance(exact, Mapping):
        if all(type(key) is str for key in exact):
            return {key: _typed(item, exact.get(key)) for key, item in json.items()}
        if len(json) == len(exact):
            return dict(zip(map(_typed, json, exact), map(_typed, json.values(), exact.values())))
    if isinstance(json, (list, tuple)) and isinstance(exact, (set, frozenset)):
        # The two forms have different orders.
        by_text = {_json_text(item): item for item in exact}
        return type(json)(_typed(item, by_text.get(_json_text(item))) for item in json)
    if (
        isinstance(json, (list, tuple))
        and isinstance(exact, (list, tuple, deque))
        and len(json) == len(exact)
    ):
        return type(json)(map(_typed, json, exact))
    return json


def _json_text(value: Any) -> bytes:
    from pydantic_core import to_json

    return to_json(value, bytes_mode="base64", serialize_unknown=True)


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
