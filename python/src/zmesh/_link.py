"""Peers, links and messages: the types shared by the components of a node."""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Callable, Protocol, Union

from ._envelope import FEATURES, VERSION, Lateness, write
from .errors import Error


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


To = Union[str, Mapping[str, str], Peer]
"""A destination: a node id, any peer with these labels, or one specific incarnation."""


_ADDRESS = re.compile(r"(tcp|ipc)://[^#\s]+(#[0-9a-fA-F]{64})?\Z")


def is_address(text: object) -> bool:
    """Whether ``text`` is a syntactically valid address."""
    return isinstance(text, str) and _ADDRESS.match(text) is not None


def fits(peer: Peer, to: To) -> bool:
    """Whether a peer matches a destination."""
    if isinstance(to, Peer):
        return peer.incarnation == to.incarnation
    return peer.id == to if isinstance(to, str) else to.items() <= peer.labels.items()


class Link:
    """One connection to one peer."""

    def __init__(self, target: Target | None, key: Any, now: float) -> None:
        self.target = target
        """The dialed address; None for an inbound connection."""
        self.key = key
        """The socket or routing id that identifies the link."""
        self.identity: str | None = None
        """The peer's public key, if the link is encrypted."""
        self.peer: Peer | None = None
        self.takes_headers = False
        self.revision = 0
        self.opened = self.heard = now
        self.greeted = -1.0
        self.pinged = now
        self.pings = 0
        self.sent = 0
        self.expected: int | None = None
        self.parts: bytearray | None = None
        """The bytes received so far of an envelope that arrives in parts."""
        self.answered = now
        """When a heartbeat was last sent to the sender of these parts."""
        self.lateness = Lateness()


class Target:
    """An address that is redialed whenever its link is lost."""

    def __init__(self, address: str, given: bool) -> None:
        self.address = address
        self.given = given
        """Configured by the program, rather than learned from another node."""
        self.link: Link | None = None
        self.tries = 0
        self.due: float | None = 0.0
        self.problem = ""
        self.leads_to = 0
        """The incarnation last seen at this address."""


class Sent(enum.Enum):
    """The result of sending a frame."""

    QUEUED = 1
    FULL = 2
    """The send queue is full. The send can be retried."""
    GONE = 3
    """The connection no longer exists."""


class Wire(Protocol):
    """The I/O operations that `Mesh` needs."""

    def send(self, link: Link, frame: bytes) -> Sent:
        """Queues a frame."""

    def dial(self, target: Target, now: float) -> Link:
        """Starts a connection, and reports later whether it was established or lost."""

    def hang_up(self, link: Link) -> None:
        """Closes the connection."""

    def deliver(self, message: Message) -> None:
        """Passes a request or tick to its handler."""


@dataclass
class Message:
    """An incoming request or tick."""

    link: Link
    sender: Peer
    subject: str
    payload: bytes
    raw: bool
    request: int
    """0 for a tick."""
    deadline: float | None
    headers: Mapping[str, str]


@dataclass
class Call:
    """An outgoing request or tick, with the callback for its result."""

    to: To
    subject: str
    payload: bytes
    raw: bool
    deadline: float
    done: Callable[[tuple[bytes, bool] | Error], None]
    tick: bool = False
    grace: float = 0.0
    """Seconds reserved for the reply, and subtracted from the time that the peer is given."""
    link: Link | None = None
    tried: list[Link] = field(default_factory=list)
    """The matching peers that did not accept the call."""
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Identity:
    """What a node announces in the handshake."""

    mesh: str
    id: str
    incarnation: int
    address: str | None
    labels: Mapping[str, str]

    def greeting(self) -> bytes:
        """Encodes the payload of `Hello` and `Welcome`."""
        # ZeroMQ does not expose partially received frames, so large envelopes must arrive in parts.
        labels = {**self.labels, "_parts": "1"} if len(self.labels) < 64 else dict(self.labels)
        fields = [VERSION, self.mesh, self.id, self.incarnation, self.address, labels, 1, FEATURES]
        return write(fields)
