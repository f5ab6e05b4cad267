"""Options that remember which of them a program has named, so that a change keeps the others."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable
from typing import Any, ClassVar, TypeVar

from .errors import Error

T = TypeVar("T")
Self = TypeVar("Self", bound="NamedOptions")


class NamedOptions:
    """The base of a frozen dataclass of options."""

    __dataclass_fields__: ClassVar[dict[str, Any]]
    _named: frozenset[str]

    def __new__(cls: type[Self], *values: object, **named: object) -> Self:
        options = super().__new__(cls)
        names = {field.name for field in dataclasses.fields(cls)[: len(values)]}
        names.update(named)
        vars(options)["_named"] = frozenset(names)
        return options

    def _applied_to(self: Self, present: Self) -> Self:
        """Returns the ``present`` options with the named ones changed."""
        return dataclasses.replace(present, **{name: getattr(self, name) for name in self._named})


async def unless_missing(status: Awaitable[T], *codes: str) -> T | None:
    """Returns None if the topic does not exist, or the query fails with one of ``codes``."""
    try:
        return await status
    except Error as error:
        if error.code in ("TOPIC_UNKNOWN", *codes):
            return None
        raise
