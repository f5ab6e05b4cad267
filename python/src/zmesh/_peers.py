"""Other nodes, and what happens to them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, Union

from . import _native
from ._stream import Stream
from ._time import Duration

if TYPE_CHECKING:
    from ._native import Job, Source
    from ._runtime import Runtime


@dataclass(frozen=True)
class Identity:
    """Who has authenticated with a key or a token."""

    name: str
    """The name that access rules refer to."""
    role: Literal["client", "admin", "peer"]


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
    identity: Identity | None = field(default=None, compare=False)
    """In a handler: the owner of the sender's key, or for whom a gateway has sent the message.

    Unlike `id`, the sender cannot choose it. It is None if this node has no keys, or is the sender.
    """
    via: str | None = field(default=None, compare=False)
    """In `Node.reachable`: the first relay."""
    relay_reason: str | None = field(default=None, compare=False)
    """In `Node.reachable`: ``not_listening``, ``not_discoverable``, ``not_connected`` or ``other_site``."""

    @property
    def cancelled(self) -> bool:
        """In a handler: whether the caller has stopped waiting, because it left or its deadline passed.

        The handler is not interrupted. This is false for a tick, and true once the request is answered.
        """
        job: Job | None = vars(self).get("_job")
        return job is not None and job.is_cancelled()

    @property
    def time_left(self) -> float | None:
        """In a handler: seconds until the caller's deadline, or `None` without one, as for a tick."""
        job: Job | None = vars(self).get("_job")
        return job.time_left() if job else None

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_job"}

    def _of(self, job: Job) -> Peer:
        """Returns this peer as the sender of one request. `replace` would be several times slower."""
        sender = object.__new__(Peer)
        sender.__dict__.update(self.__dict__, _job=job)
        return sender


class Filter:
    r"""Conditions on the labels of a peer, separated by commas. All must hold. In a value, write ``\,``.

    ``role=math`` and ``zone!=a|b`` compare text; ``cores>=4`` compares numbers; ``host~^db[0-9]`` searches
    for a regular expression; ``host*=db`` for a part; ``gpu`` and ``!gpu`` ask whether the label exists.

    >>> node.request(zmesh.Filter("role~^ma, !retired"), "math.sum", [1, 2, 3])
    6
    """

    def __init__(self, text: str) -> None:
        """Raises `ValueError` if a condition is malformed."""
        self._text, self._parsed = text, _native.Filter(text)

    def __repr__(self) -> str:
        return f"Filter({self._text!r})"

    def __reduce__(self) -> tuple[type[Filter], tuple[str]]:
        return Filter, (self._text,)


Selection = Union[Mapping[str, str], Filter]
"""The peers that have these labels, or that match a filter."""

To = Union[str, Selection, Peer]
"""A destination: a node id, any selected peer, or one specific incarnation."""

Direction = Literal["upstream", "downstream"]

EventKind = Literal["joined", "left", "labels", "ticks_dropped", "unlinked", "error", "lagged"]


@dataclass(frozen=True)
class Event:
    """Something that happened to this node or to another."""

    kind: EventKind
    """After ``"lagged"``, events are missing: compare with `Node.peers`."""
    node: str
    """The id of the other node, if there is one."""
    detail: str
    """An explanation. Why a node has left is ``goodbye``, ``connection_lost``, ``ghost``, ``superseded``,
    ``refused``, ``closed`` or ``stopped``; or ``unreachable`` if it was reached through a relay."""
    direction: Direction | None = field(default=None, compare=False)
    """For a link that joins or leaves: ``upstream`` if this node has dialed it, or else ``downstream``."""


class Events(Stream[Event]):
    """An iterator over the events of a node. It ends when the node is closed."""

    def __init__(self, runtime: Runtime, source: Source[Any], timeout: Duration | None) -> None:
        super().__init__(timeout)
        self._runtime, self._source = runtime, source

    def _item(self, row: Any) -> Event:
        return Event(*row)
