"""Turns a decoded payload into the type that an annotation names, or refuses it."""

from __future__ import annotations

import collections.abc as abc
import dataclasses
import datetime
import enum
import functools
import inspect
import ipaddress
import sys
import types
import typing
import uuid
from decimal import Decimal
from typing import Any, Callable, Literal, get_args, get_origin

from ._hints import UNIONS, annotated, bare, is_record, metadata, resolved
from ._limits import checked_fields, field_defaults, has_limits, is_field, limited_parts
from ._matching import closest, is_sent_as
from ._models import Models, input_paths, parses
from ._payload import Raw
from ._typed_text import TYPES, parse_datetime, parse_duration, parse_time, usual_text

Reader = Callable[[Any], Any]
"""Converts a value. Raises `ValueError` if it does not fit."""

_COLLECTIONS: dict[Any, Callable[[Any], Any]] = {
    list: list,
    set: set,
    frozenset: frozenset,
    abc.Collection: list,
    abc.Iterable: list,
    abc.Sequence: list,
    abc.Set: frozenset,
}


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """From Python 3.14, a plain `inspect.signature` fails on a name that only type checkers import."""
    if sys.version_info >= (3, 14):
        import annotationlib

        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


def payload_annotation(handler: Callable[..., Any]) -> Any:
    """Returns the annotation of a handler's second parameter."""
    signature = signature_of(handler)
    try:
        signature.bind(None, None)
    except TypeError:
        raise TypeError(f"{handler!r} must accept two arguments: the sender and the payload") from None
    parameters = list(signature.parameters.values())
    payload = parameters[min(1, len(parameters) - 1)]
    annotation = Any if payload.annotation is inspect.Parameter.empty else payload.annotation
    if annotation is Any and not is_field(payload.default):
        return Any
    function = inspect.unwrap(handler)
    while isinstance(function, functools.partial):
        function = function.func
    names = getattr(function, "__globals__", None) or vars(sys.modules[function.__module__])
    hints = resolved(types.SimpleNamespace(__annotations__={"payload": annotation}), names, extras=True)
    return annotated(hints["payload"], [payload.default]) if is_field(payload.default) else hints["payload"]


def is_bytes(annotation: Any) -> bool:
    """Whether the annotation asks for a payload's bytes, instead of the JSON value that they hold."""
    return annotation is not None and bare(annotation) in (bytes, Raw)


def reader(annotation: Any) -> Reader:
    """Returns the reader for a type. Raises `TypeError` if payloads cannot have this type."""
    try:
        hash(annotation)
    except TypeError:  # `Annotated` takes any metadata.
        return _reader.__wrapped__(annotation)
    return _reader(annotation)


def checked_reader(annotation: Any) -> Reader:
    """Like `reader`, but also refuses limits in the fields of records, whose readers are looked up late."""
    for part in limited_parts(annotation, []):
        reader(part)
    return reader(annotation)


@functools.lru_cache(maxsize=1024)
def _reader(annotation: Any) -> Reader:
    if has_limits(annotation):
        return _limited(bare(annotation), metadata(annotation))
    annotation = bare(annotation)
    origin, arguments = get_origin(annotation) or annotation, get_args(annotation)
    if annotation in (Any, object) or isinstance(annotation, typing.TypeVar):
        return lambda value: value
    if origin in UNIONS:
        return _union([reader(it) for it in arguments])
    if origin is Literal:
        return lambda value: _one_of(arguments, value, annotation)
    if origin in _COLLECTIONS:
        item = reader(arguments[0] if arguments else Any)
        return lambda value: _COLLECTIONS[origin](_each(item, value))
    if origin in (dict, abc.Mapping, abc.MutableMapping):
        return _mapping(*(arguments or (Any, Any)))
    if origin is tuple:
        return _tuple(arguments or (Any, ...))
    if is_record(origin):
        return _record(annotation)
    if annotation is None or isinstance(origin, type):
        return _class(origin or type(None))
    raise TypeError(f"a payload cannot be read as {annotation!r}")


def _limited(kind: Any, limits: tuple[Any, ...]) -> Reader:
    """Reads a type as pydantic would read a field of that type."""
    annotation = annotated(kind, limits)
    try:
        from pydantic import TypeAdapter

        adapter = TypeAdapter(annotation)
    except Exception as error:
        raise TypeError(f"pydantic cannot enforce the limits of {annotation!r}: {error}") from None
    read = functools.partial(Models(reader).read, annotation, adapter.validate_python, adapter.validate_json)
    if isinstance(kind, type) and kind in _SCALARS and not parses(limits):
        scalar = reader(kind)  # pydantic would also accept text for a number.
        return lambda value: adapter.validate_python(scalar(value))
    return read


def _class(kind: Any) -> Reader:
    if hasattr(kind, "model_validate"):
        return functools.partial(Models(reader).read, kind, kind.model_validate, kind.model_validate_json)
    if issubclass(kind, enum.Enum):
        return _enum(kind)
    if kind not in _SCALARS:
        raise TypeError(f"a payload cannot be read as {kind.__name__}: use a dataclass or a pydantic model")
    parsers = _SCALARS[kind]

    def read(value: Any) -> Any:
        if type(value) is kind:
            return value
        # A date or a UUID also fits wherever its text would.
        sent = usual_text(value) if type(value) in TYPES and type(value) not in parsers else value
        try:
            return parsers[type(sent)](sent)
        except (KeyError, TypeError, ValueError, ArithmeticError):
            return _fitting(value, False, kind.__name__)

    return read


def _enum(kind: type[enum.Enum]) -> Reader:
    def read(value: Any) -> Any:
        try:
            return kind(value)
        except ValueError:
            return _one_of(kind, value, kind.__name__)

    return read


def _one_of(choices: abc.Iterable[Any], value: Any, expected: object) -> Any:
    for choice in choices:
        if type(choice) is type(value) and choice == value:
            return choice
    for choice in choices:
        if is_sent_as(choice, value):
            return choice
    return _fitting(value, False, expected)


def _record(annotation: Any) -> Reader:
    """Reads a dataclass, a named tuple or a typed dictionary. Unknown fields are ignored."""
    kind: Any = get_origin(annotation) or annotation
    hints = checked_fields(annotation)
    # The readers of the fields are looked up late, since a type may contain itself.
    reader_of = functools.cache(lambda name: reader(hints[name]))
    assigned = (
        [it.name for it in dataclasses.fields(kind) if not it.init] if dataclasses.is_dataclass(kind) else []
    )
    aliases = {
        name: input_paths(name, it)[0][0] for name, it in getattr(kind, "__pydantic_fields__", {}).items()
    }
    defaults = field_defaults(kind)
    required = {
        *getattr(kind, "__required_keys__", ()),
        *(it for it in defaults if defaults[it].is_required()),
    }

    def read(value: Any) -> Any:
        if type(value) is list and len(value) == len(hints):
            value = dict(zip(hints, value))
        _fitting(value, type(value) is dict, kind.__name__)
        value = value | {
            name: value[it.alias] for name, it in defaults.items() if it.alias and it.alias in value
        }
        fields = {name: _at(name, reader_of(name), value[name]) for name in hints if name in value}
        if missing := required - fields.keys():
            raise ValueError(f"{kind.__name__} lacks {', '.join(sorted(missing))}")
        for name in defaults.keys() - fields.keys():
            fields[name] = defaults[name].get_default(call_default_factory=True)
        later = {name: fields.pop(name) for name in assigned if name in fields}
        if aliases:
            fields = {aliases.get(name, name): item for name, item in fields.items()}
        try:
            record = kind(**fields)
        except TypeError as error:
            raise ValueError(str(error)) from None
        for name, item in later.items():
            object.__setattr__(record, name, item)
        return record

    return read


def _union(readers: list[Reader]) -> Reader:
    def read(value: Any) -> Any:
        problems, converted = [], []
        for one in readers:
            try:
                converted.append(one(value))
            except ValueError as error:
                problems.append(str(error))
        if not converted:
            raise ValueError("; or ".join(problems))
        return converted[closest(converted, value)]

    return read


def _mapping(key_type: Any, value_type: Any) -> Reader:
    read_key, read_value = reader(key_type), reader(value_type)

    has_numbers = bare(key_type) is int

    def key_of(key: Any) -> Any:
        return read_key(int(key) if has_numbers and type(key) is str else key)  # JSON has only text keys.

    def read(value: Any) -> Any:
        _fitting(value, type(value) is dict, "a map")
        return {key_of(key): _at(key, read_value, item) for key, item in value.items()}

    return read


def _tuple(arguments: tuple[Any, ...]) -> Reader:
    if arguments[-1] is ...:
        item = reader(arguments[0])
        return lambda value: tuple(_each(item, value))
    readers = [reader(it) for it in arguments]

    def read(value: Any) -> Any:
        fits = type(value) in (list, tuple) and len(value) == len(readers)
        _fitting(value, fits, f"{len(readers)} items")
        return tuple(_at(at, one, item) for at, (one, item) in enumerate(zip(readers, value)))

    return read


def _each(read: Reader, value: Any) -> list[Any]:
    _fitting(value, type(value) in (list, tuple), "a list")
    return [_at(at, read, item) for at, item in enumerate(value)]


def _at(place: object, read: Reader, value: Any) -> Any:
    try:
        return read(value)
    except ValueError as error:
        raise ValueError(f"{place}: {error}") from None


def _fitting(value: Any, fits: bool, expected: object) -> Any:
    if not fits:
        raise ValueError(f"expected {expected}, not {type(value).__name__} {value!r:.60}")
    return value


def _duration_of_rust(parts: dict[str, int]) -> datetime.timedelta:
    return datetime.timedelta(seconds=parts["secs"], microseconds=parts["nanos"] // 1_000)


_SCALARS: dict[type, dict[type, Reader]] = {
    type(None): {},
    bool: {},
    int: {},
    float: {
        int: lambda number: float(_fitting(number, float(number) == number, "float")),
        datetime.timedelta: datetime.timedelta.total_seconds,
    },
    str: {str: str},
    # Rust sends a `Vec<u8>` as a list.
    bytes: {Raw: bytes, list: bytes},
    Raw: {bytes: Raw},
    Decimal: {str: Decimal, int: Decimal, float: lambda number: Decimal(str(number))},
    uuid.UUID: {str: uuid.UUID, bytes: lambda data: uuid.UUID(bytes=data)},
    datetime.datetime: {str: parse_datetime},
    datetime.date: {str: datetime.date.fromisoformat},
    datetime.time: {str: parse_time},
    datetime.timedelta: {
        str: parse_duration,
        dict: _duration_of_rust,
        **dict.fromkeys((int, float), lambda seconds: datetime.timedelta(seconds=seconds)),
    },
    ipaddress.IPv4Address: {str: ipaddress.IPv4Address},
    ipaddress.IPv6Address: {str: ipaddress.IPv6Address},
    ipaddress.IPv4Network: {str: ipaddress.IPv4Network},
    ipaddress.IPv6Network: {str: ipaddress.IPv6Network},
}
"""For each type, how to make it from the other types that it may arrive as."""
