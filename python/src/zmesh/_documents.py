"""`zmesh.aio.Documents`: JSON values that several programs edit concurrently."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable

from . import _native
from ._connection import Owner
from ._payload import plain
from ._stream import Stream
from ._time import Duration, seconds
from ._typed_text import TypedText
from .errors import _error_of

if TYPE_CHECKING:
    from ._runtime import Runtime


@dataclass(frozen=True)
class View:
    """A document at one version."""

    version: int
    """Increases with each change; 0 if the document does not exist."""
    value: Any
    """The document, or None if it does not exist. Modifying it changes nothing else."""


@dataclass(frozen=True)
class DocumentChange:
    """A change to a document."""

    version: int
    """The version that the change produced, or 0 if it deleted the document."""
    author: str
    """The id of the node that made the change."""
    patch: list[dict[str, Any]]
    """The change as a JSON Patch. For a reader that has lagged too far, it replaces the whole document."""


class Documents:
    """The shared documents, which live in the store. All methods accept a ``timeout`` in seconds.

    >>> plan = await node.documents.open("plan")
    >>> await plan.set({"title": "Plan A", "tasks": []})
    1
    """

    def __init__(self, node: Owner) -> None:
        self._node, self._runtime = node, node._runtime

    @property
    def _native(self) -> _native.Documents:
        return self._node._connection.documents

    async def open(self, name: str, *, timeout: Duration | None = None) -> Document:
        """Returns a local copy of a document, which need not exist. The copy stays in sync with all others.

        :param name: 1 to 255 letters, digits, ``.``, ``_`` and ``-``
        :param timeout: also applies to each operation on the document

        >>> plan = await documents.open("plan")
        """
        timeout = self._timeout(timeout)
        return Document(self._runtime, await self._runtime.wait(self._native.open(name, timeout)), timeout)

    async def delete(self, name: str, *, timeout: Duration | None = None) -> bool:
        """Deletes a document, and returns whether it existed. The value of open copies becomes None.

        >>> await documents.delete("plan")
        True
        """
        return await self._runtime.wait(self._native.delete(name, self._timeout(timeout)))

    async def list(self, prefix: str = "", *, timeout: Duration | None = None) -> dict[str, int]:
        """Returns the version of each document whose name starts with ``prefix``, sorted by name.

        >>> await documents.list()
        {'plan': 1}
        """
        return dict(await self._runtime.wait(self._native.list(prefix, self._timeout(timeout))))

    def _timeout(self, timeout: Duration | None) -> float:
        return self._node.timeout if timeout is None else seconds(timeout)


class Document:
    """A local copy of a document; see :meth:`Documents.open`. It is closed when it is garbage collected.

    A change returns the version that contains it, once that is on disk on a majority of members.
    """

    def __init__(self, runtime: Runtime, native: _native.Document, timeout: float) -> None:
        self._runtime, self._native, self._timeout = runtime, native, timeout

    def view(self) -> View:
        """Returns the local copy, with every change made through it and those of others that have arrived.

        >>> plan.view()
        View(version=1, value={'tasks': [], 'title': 'Plan A'})
        """
        return _view(*self._native.view())

    async def refresh(self) -> View:
        """Like :meth:`view`, but includes every change that was acknowledged before the call.

        >>> (await plan.refresh()).version
        1
        """
        return _view(*await self._runtime.wait(self._native.refresh()))

    async def set(self, value: Any, *, on: int | None = None) -> int:
        """Replaces the whole document.

        :param value: a JSON value, or a dataclass or a model that holds only such values
        :param on: the version that the document must still have; raises :class:`Conflict` otherwise

        >>> await plan.set({"title": "Plan A", "tasks": []})
        1
        """
        return await self._runtime.wait(self._native.set(_text(value), on))

    async def patch(self, operations: Sequence[Mapping[str, Any]], *, on: int | None = None) -> int:
        """Applies a JSON Patch (RFC 6902).

        Raises :class:`Conflict` if another writer has changed the same part since the base version, or if
        the patch does not apply.

        :param on: the base version; by default that of the local copy

        >>> await plan.patch([{"op": "add", "path": "/tasks/-", "value": "buy tea"}])
        2
        """
        return await self._runtime.wait(self._native.patch(_text(operations), on))

    async def change(self, edit: Callable[[Any], object], *, default: Any = None) -> int:
        """Calls ``edit`` to modify the document in place, and writes the difference.

        If another writer is faster, ``edit`` is called again on the updated document, so there is never a
        conflict. It should therefore have no other effect.

        :param default: what ``edit`` receives if the document does not exist; an empty `dict` if None

        >>> await plan.change(lambda plan: plan["tasks"].append("buy tea"))
        2
        """
        deadline = time.monotonic() + self._timeout
        turn = await self._runtime.wait(self._native.turn())
        try:
            while True:
                _, before = self._native.view()
                value = json.loads(_text({} if default is None else default) if before == "null" else before)
                if edit(value) is not None:
                    raise TypeError("`edit` must modify its argument and return None")
                version = await self._runtime.wait(self._native.exchange(before, _text(value)))
                if version is not None:
                    return version
                if time.monotonic() >= deadline:
                    raise _error_of("BUSY", f"other writers kept changing the document for {self._timeout} s")
        finally:
            turn.end()

    def changes(
        self, *, from_start: bool = False, own: bool = False, timeout: Duration | None = None
    ) -> DocumentChanges:
        """Iterates over the changes that others make from now on, in order and each once.

        :param from_start: begin with a change that sets the whole document, if it exists
        :param own: include the changes made through this copy
        :param timeout: stop iterating after this many seconds without a change

        >>> async for change in plan.changes():
        ...     print(change.version, change.author, change.patch)
        """
        return DocumentChanges(self._runtime, self._native.changes(from_start, own), timeout)


class DocumentChanges(Stream[DocumentChange]):
    """An iterator over the changes to a document; see :meth:`Document.changes`."""

    def __init__(self, runtime: Runtime, source: _native.Source[Any], timeout: Duration | None) -> None:
        super().__init__(timeout)
        self._runtime, self._source = runtime, source

    def _item(self, row: tuple[int, str, str]) -> DocumentChange:
        return DocumentChange(row[0], row[1], json.loads(row[2]))


def _text(value: Any) -> str:
    return json.dumps(_json_value(value), allow_nan=False, separators=(",", ":"))


def _json_value(value: Any) -> Any:
    """Simplifies a value as a payload does. Raises `TypeError` for a part that would be read back as text."""
    if isinstance(value, TypedText):
        raise TypeError(
            f"a document is JSON, so {value.value!r} would be read back as text: store its text, "
            'or the `model_dump(mode="json")` of a model'
        )
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        return [_json_value(item) for item in value]
    if isinstance(value, dict):
        return {_json_key(key): _json_value(item) for key, item in value.items()}
    return _json_value(plain(value))


def _json_key(key: Any) -> str:
    name = _json_value(key)
    if not isinstance(name, str):
        raise TypeError(f"a document is JSON, so the key {key!r} would be read back as text: use its text")
    return name


def _view(version: int, text: str) -> View:
    return View(version, json.loads(text))
