"""Other nodes, and what happens to them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, Union

from ._stream import Stream

if TYPE_CHECKING:
    from ._native import Source
    from ._runtime import Runtime


@dataclass(frozen=True)
class Peer:
    """A node that has joined."""

    id: str
    """The node id, unique in the mesh."""
    incarnation: int
    """A random number that identifies this run of the node."""
    address: str | None = None
    """The address at which the node can be dialed."""
    labels: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """The labels that the node announces."""
    headers: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """In a handler: the headers of the current message, keyed by lowercase name."""
    subject: str = field(default="", compare=False)
    """In a handler: the subject of the current message."""


To = Union[str, Mapping[str, str], Peer]
"""A destination: a node id, any peer with these labels, or one specific incarnation."""

EventKind = Literal["joined", "left", "labels", "ticks_dropped", "unlinked", "error", "lagged"]


@dataclass(frozen=True)
class Event:
    """Something that happened to this node or to another."""

    kind: EventKind
    """After ``"lagged"``, events are missing: compare with `Node.peers`."""
    node: str
    """The id of the other node, if there is one."""
    detail: str
    """A human-readable explanation, such as why the node left."""


class Events(Stream[Event]):
    """An iterator over the events of a node. It ends when the node is closed."""

    def __init__(
        self, runtime: Runtime, source: Source[tuple[EventKind, str, str]], timeout: float | None
    ) -> None:
        super().__init__(timeout)
        self._runtime, self._source = runtime, source

    def _item(self, row: Any) -> Event:
        return Event(*row)
