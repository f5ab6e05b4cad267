"""Takes annotations apart."""

from __future__ import annotations

import dataclasses
import sys
import types
import typing
from collections.abc import Iterable
from typing import Any, Union, get_args, get_origin

UNIONS = (Union, getattr(types, "UnionType", Union))
_QUALIFIERS = ("Final", "NotRequired", "ReadOnly", "Required")


def resolved(owner: Any, names: dict[str, Any] | None = None, *, extras: bool = False) -> dict[str, Any]:
    """Evaluates the annotations of a class or a function. `extras` keeps `Annotated`."""
    try:
        return typing.get_type_hints(owner, names, include_extras=extras)
    except NameError as error:
        raise TypeError(f"cannot resolve a payload's type: {error}; define it at module level") from None


def bare(annotation: Any) -> Any:
    """Returns the type behind `Annotated`, `NewType` and the qualifiers of a typed dictionary."""
    inner = _inner(annotation)
    return annotation if inner is annotation else bare(inner)


def metadata(annotation: Any) -> tuple[Any, ...]:
    """Returns the metadata that `bare` removes, from the inside out."""
    inner = _inner(annotation)
    return () if inner is annotation else (*metadata(inner), *getattr(annotation, "__metadata__", ()))


def annotated(kind: Any, items: Iterable[Any]) -> Any:
    """Returns ``Annotated[kind, *items]``."""
    form: Any = typing.Annotated
    return form[(kind, *items)]


def _inner(annotation: Any) -> Any:
    origin = get_origin(annotation)
    if origin is typing.Annotated or getattr(origin, "_name", None) in _QUALIFIERS:
        return get_args(annotation)[0]
    return getattr(annotation, "__supertype__", annotation)


def is_record(kind: Any) -> bool:
    """Whether the class is a dataclass, a named tuple or a typed dictionary."""
    return dataclasses.is_dataclass(kind) or hasattr(kind, "_fields") or hasattr(kind, "__total__")


def field_types(record: Any, *, extras: bool = False) -> dict[str, Any]:
    """Returns a record's fields, with the type arguments of the record and of its bases filled in."""
    kind = get_origin(record) or record
    hints = resolved(kind, extras=extras)
    for base in reversed(vars(kind).get("__orig_bases__", kind.__bases__)):
        origin = get_origin(base) or base
        if is_record(origin):
            # A typed dictionary repeats the annotations of its bases as its own.
            own = () if hasattr(kind, "__total__") else _own_names(kind)
            inherited = field_types(base, extras=extras)
            hints.update({name: hint for name, hint in inherited.items() if name not in own})
    if dataclasses.is_dataclass(kind):
        hints = {field.name: hints[field.name] for field in dataclasses.fields(kind)}
    arguments = dict(zip(getattr(kind, "__parameters__", ()), get_args(record)))
    return {name: _filled(unquoted(hint, kind), arguments) for name, hint in hints.items()}


def unquoted(hint: Any, owner: type) -> Any:
    """Looks up the names in a hint such as `list["Order"]`, which Python before 3.11 leaves as text."""
    if isinstance(hint, str):
        return owner if hint == owner.__name__ else getattr(sys.modules.get(owner.__module__), hint, Any)
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is typing.Literal:
        return hint
    if origin is typing.Annotated:
        return annotated(unquoted(arguments[0], owner), arguments[1:])
    known = tuple(unquoted(it, owner) for it in arguments)
    if known == arguments:
        return hint
    generic: Any = Union if origin in UNIONS else origin
    return generic[known if len(known) > 1 else known[0]]


def _own_names(kind: type) -> dict[str, Any]:
    # Before Python 3.10, a class without annotations shows those of its base.
    names: dict[str, Any] = getattr(kind, "__annotations__", {})
    return {} if any(names is getattr(base, "__annotations__", None) for base in kind.__bases__) else names


def _filled(hint: Any, arguments: dict[Any, Any]) -> Any:
    if isinstance(hint, typing.TypeVar):
        return arguments.get(hint, hint)
    if arguments and get_origin(hint) and getattr(hint, "__parameters__", ()):
        return hint[tuple(arguments.get(it, it) for it in hint.__parameters__)]
    return hint
