"""The replies to calls."""

from __future__ import annotations

from typing import Any, TypeVar

from . import _native
from ._annotations import Reader
from ._connection import Owner
from ._stream import Stream
from .errors import _error_of

T = TypeVar("T")


def converted(reply: Any, read: Reader) -> Any:
    """Converts a reply to the type that its caller asked for."""
    try:
        return read(reply)
    except ValueError as error:
        raise _error_of("INVALID_PAYLOAD", f"the reply does not fit: {error}", effect="unknown") from None


class Replies(Stream[T]):
    """An iterator over the replies to a call. Its handler waits while they are not read.

    The call is sent by the first step. Closing or dropping the iterator cancels the handler.
    """

    def __init__(self, node: Owner, source: _native.Source[tuple[Any]], read: Reader) -> None:
        super().__init__(None)
        self._connection, self._runtime = node._connection, node._runtime
        self._source, self._read = source, read

    async def __aenter__(self) -> Replies[T]:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancels the handler, unless it has finished, and ends iteration."""
        if self._source and self._connection.is_open:
            await self._runtime.wait(self._source.close())

    def _item(self, row: Any) -> T:
        reply: T = converted(row[0], self._read)
        return reply
