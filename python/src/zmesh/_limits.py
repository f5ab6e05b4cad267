"""The limits that an annotation states, such as ``Annotated[int, Field(gt=0)]``.

pydantic enforces its own metadata and that of annotated-types. A limit that nothing would enforce is refused.
Any other metadata is meant for other tools, and is ignored.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any, get_args, get_origin

from ._hints import annotated, bare, field_types, is_record, metadata

_BOUNDS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "tz")
"""The attributes by which other libraries, such as msgspec, state limits."""


def has_limits(annotation: Any) -> bool:
    """Whether pydantic must validate this annotation. Raises `TypeError` for a limit that it would ignore."""
    return any([_is_limit(it) for it in metadata(annotation)])  # noqa: C419 (every item is checked)


def _is_limit(item: Any) -> bool:
    kind = type(item)
    packages = {base.__module__.partition(".")[0] for base in kind.__mro__}
    if kind.__name__ != "Timezone" and packages & {"annotated_types", "pydantic"}:
        # A `Field` may be only a description.
        return bool(getattr(item, "metadata", True) or getattr(item, "discriminator", None))
    if hasattr(item, "__get_pydantic_core_schema__"):
        return True
    has_bound = any(getattr(item, name, None) is not None for name in _BOUNDS)
    if has_bound or packages & {"annotated_types", "beartype"}:
        raise TypeError(f"the limit {item!r} cannot be enforced: state it with pydantic")
    return False


def limited_parts(annotation: Any, records: list[Any]) -> Iterator[Any]:
    """Yields the parts of a type that have limits. ``records`` collects those that were visited."""
    if has_limits(annotation):
        yield annotation
    annotation = bare(annotation)
    parts, kind = list(get_args(annotation)), get_origin(annotation) or annotation
    if is_record(kind) and kind not in records:
        records.append(kind)
        with contextlib.suppress(TypeError):  # A name may be defined by the time that a payload arrives.
            parts += checked_fields(annotation).values()
    for part in parts:
        yield from limited_parts(part, records)


def checked_fields(record: Any) -> dict[str, Any]:
    """Returns the types of a record's fields, with the limits that its constructor does not check."""
    kind = get_origin(record) or record
    if hasattr(kind, "__pydantic_fields__"):
        return field_types(record)
    hints = field_types(record, extras=True)
    for name, field in field_defaults(kind).items():
        hints[name] = annotated(hints[name], [field])
    return hints


def field_defaults(kind: Any) -> dict[str, Any]:
    """Returns the `Field` objects that a plain dataclass or a named tuple would take for default values."""
    defaults = getattr(kind, "_field_defaults", {})
    if dataclasses.is_dataclass(kind) and not hasattr(kind, "__pydantic_fields__"):
        defaults = {it.name: it.default for it in dataclasses.fields(kind)}
    return {name: default for name, default in defaults.items() if is_field(default)}


def is_field(default: object) -> bool:
    """Whether a default value is a `Field` of pydantic."""
    return type(default).__module__ == "pydantic.fields"
