"""Reads pydantic models.

pydantic does not accept all that it writes: it reads other aliases, may forbid its own computed fields,
and in strict mode wants a `datetime` where a payload has text. So a payload is first restored to the
arguments that would construct the model. pydantic then validates them, once and by the model's rules.
Without that step, pydantic silently gives a renamed field its default, and takes the first member of a union
that fits.
"""

from __future__ import annotations

import collections.abc as abc
import contextlib
import functools
from collections import deque
from typing import Any, Callable, NamedTuple, get_args, get_origin

from ._hints import UNIONS, bare, field_types, is_record, metadata, unquoted
from ._matching import closest
from ._payload import beyond_json
from ._typed_text import TYPES, usual_text, zone_of

Path = tuple[Any, ...]
"""Keys and indexes."""

_ABSENT = object()
_PARSING = ("BeforeValidator", "PlainValidator", "WrapValidator", "Discriminator", "Json")
"""The metadata with which a field takes its input as it arrived."""


class _Field(NamedTuple):
    paths: list[Path]
    """Where validation looks for it, in order."""
    annotation: Any
    parses: bool = False
    """Whether the model's own code gets its input, whose values must therefore stay as they are."""


class Models:
    """Reads models, given the function that returns the reader of any other type."""

    def __init__(self, reader: Callable[[Any], Callable[[Any], Any]]) -> None:
        self._reader = reader

    def read(
        self, kind: Any, validate: Callable[[Any], Any], validate_json: Callable[[bytes], Any], payload: Any
    ) -> Any:
        """Returns what pydantic's validators make of it. Raises `ValueError` if the payload does not fit."""
        from pydantic_core import to_json

        try:
            return validate(self._restored(kind, payload, True))
        except ValueError:
            # A strict model makes some types, such as paths and dataclasses, only from JSON.
            if not beyond_json(payload):
                with contextlib.suppress(ValueError):
                    return validate_json(to_json(self._restored(kind, payload, True)))
            raise

    def _restored(self, annotation: Any, value: Any, converts: bool) -> Any:
        """Renames fields, and converts values if `converts`. Leaves what does not fit to pydantic."""
        is_typed = type(value) in TYPES
        if value is None or annotation is Any or (annotation in (bool, int, float, str) and not is_typed):
            return value
        converts = converts and not parses(metadata(annotation))
        annotation = bare(annotation)
        kind, arguments = get_origin(annotation) or annotation, get_args(annotation)
        if type(annotation).__name__ == "TypeAliasType":
            return self._restored(annotation.__value__, value, converts)
        if kind in UNIONS:
            return self._union(arguments, value, converts)
        if hasattr(kind, "model_validate") or is_record(kind):
            return self._record(annotation, value, converts)
        if isinstance(kind, type) and issubclass(kind, abc.Mapping) and type(value) is dict:
            keys, items = (*arguments, Any, Any)[:2]
            return {
                self._restored(keys, key, converts): self._restored(items, item, converts)
                for key, item in value.items()
            }
        if type(value) in (list, tuple) and _is_collection(kind):
            return self._collection(kind, arguments, value, converts)
        if not converts:
            # The model's own code parses text from any language. But that would lose a zone.
            return usual_text(value) if is_typed and not zone_of(value) else value
        with contextlib.suppress(TypeError, ValueError):
            return self._reader(annotation)(value)
        return value

    def _union(self, members: tuple[Any, ...], value: Any, converts: bool) -> Any:
        members = tuple(it for it in members if it is not type(None))
        if len(members) == 1:
            return self._restored(members[0], value, converts)
        fitting, readings = [], []
        for member in members:
            with contextlib.suppress(TypeError, ValueError):
                readings.append(self._reader(member)(value))
                fitting.append(member)
        if not fitting:
            return value
        try:
            chosen = closest(readings, value)
        except ValueError:
            if converts:
                raise
            chosen = 0
        if converts and len(fitting) > 1:
            # Given a map, pydantic would choose again, and take the first member that fits.
            return readings[chosen]
        return self._restored(fitting[chosen], value, converts)

    def _collection(self, kind: Any, arguments: tuple[Any, ...], value: Any, converts: bool) -> Any:
        is_fixed = kind is tuple and ... not in arguments
        hints = (*arguments, *[Any] * len(value)) if is_fixed else (arguments or (Any,))[:1] * len(value)
        items = [self._restored(hint, item, converts) for hint, item in zip(hints, value)]
        if converts and kind in (tuple, set, frozenset):
            with contextlib.suppress(TypeError):  # Models are still maps, which a set cannot hold.
                return kind(items)
        return type(value)(items)

    def _record(self, annotation: Any, value: Any, converts: bool) -> Any:
        fields, unread = _layout(annotation)
        if getattr(annotation, "__pydantic_root_model__", False):
            (root,) = fields.values()
            return self._restored(root.annotation, value, converts and not root.parses)
        if type(value) is list and hasattr(annotation, "_fields"):
            return self._collection(tuple, tuple(it.annotation for it in fields.values()), value, converts)
        if type(value) is not dict:
            return value
        restored = {key: item for key, item in value.items() if key not in unread}
        for key, field in fields.items():
            path, item = _found(value, key, fields)
            if item is not _ABSENT:
                _place(restored, path, self._restored(field.annotation, item, converts and not field.parses))
        return restored


def input_paths(name: str, field: Any) -> list[Path]:
    """Returns the places in which pydantic looks for a field."""
    alias = field.validation_alias or name
    return [tuple(getattr(it, "path", [it])) for it in getattr(alias, "choices", [alias])]


@functools.lru_cache(maxsize=1024)
def _layout(annotation: Any) -> tuple[dict[str, _Field], set[str]]:
    """Returns the fields by the names under which they are sent, and the names that are only sent."""
    kind = get_origin(annotation) or annotation
    if not hasattr(kind, "__pydantic_decorators__"):
        try:
            hints = field_types(annotation, extras=True)
        except TypeError:  # pydantic also resolves names that are local to a function.
            hints = {}
        return {name: _Field([(name,)], hint) for name, hint in hints.items()}, set()
    if hasattr(kind, "model_rebuild"):
        kind.model_rebuild(raise_errors=False)
    decorators = kind.__pydantic_decorators__
    parsed = {"*" for it in decorators.model_validators.values() if it.info.mode != "after"}
    for it in (*decorators.field_validators.values(), *decorators.validators.values()):
        parsed.update(it.info.fields if it.info.mode != "after" else ())
    by_alias = getattr(kind, "model_config", {}).get("validate_by_alias", True)
    declared = kind.model_fields if hasattr(kind, "model_fields") else kind.__pydantic_fields__
    fields = {
        field.serialization_alias or name: _Field(
            input_paths(name, field) if by_alias else [(name,)],
            unquoted(field.annotation, kind),
            bool(parsed & {"*", name}) or parses([*field.metadata, field.discriminator]),
        )
        for name, field in declared.items()
    }
    sent = {*fields, *(it.info.alias or name for name, it in decorators.computed_fields.items())}
    return fields, sent - {path[0] for field in fields.values() for path in field.paths}


def parses(items: abc.Iterable[Any]) -> bool:
    """Whether this metadata makes a field take its input as it arrived."""
    return any(type(it).__name__ in _PARSING for it in items)


def _is_collection(kind: Any) -> bool:
    return kind in (list, tuple, set, frozenset, deque) or getattr(kind, "__module__", "") == abc.__name__


def _found(payload: dict[Any, Any], key: str, fields: dict[str, _Field]) -> tuple[Path, Any]:
    """Returns where a field belongs and its value: the one that is there, or else the one sent as `key`."""
    for path in fields[key].paths:
        is_of_another = len(path) == 1 and path[0] != key and path[0] in fields and key in payload
        item: Any = payload
        for step in path:
            try:
                item = item[step] if type(item) in (dict, list) else _ABSENT
            except (LookupError, TypeError):
                item = _ABSENT
        if item is not _ABSENT and not is_of_another:
            return path, item
    return fields[key].paths[0], payload.get(key, _ABSENT)


def _place(within: Any, path: Path, item: Any) -> None:
    """Puts an item at a path, copying the containers on the way. pydantic finds indexes in maps too."""
    for step, following in zip(path, path[1:]):
        inner = within[step] if type(within) is list else within.get(step)
        has_room = type(inner) is list and type(following) is int and -len(inner) <= following < len(inner)
        within[step] = inner.copy() if has_room or type(inner) is dict else {}
        within = within[step]
    within[path[-1]] = item
