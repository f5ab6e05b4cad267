"""The publisher of docs/internals/publish.md: tracks subscriptions and what each has been sent.

Pure: time enters as ``now``. Used by the node's thread only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Callable

from ._link import Peer
from ._wire import Fields, encoded, name, number, sized
from .errors import Error, error_of

LABEL, SUBSCRIBES = "_publish", "_publish.subscribes"
SUBSCRIPTIONS_MAX = 10_000
_SERVED_MAX = 250_000
_WAITING_MAX = 1_024
_TARGETS_MAX = 1_000
_REMEMBERED = 300.0
"""Seconds for which losses are still counted for a disconnected subscriber."""
_EXPECTED = 1.0
"""Seconds to wait for the subscriptions of a newly joined node."""


def matches(pattern: str, subject: str) -> bool:
    """Whether a subject matches a pattern, in which ``*`` is one word and a final ``>`` one or more."""
    wanted, words = pattern.split("."), subject.split(".")
    fits = len(words) >= len(wanted) if wanted[-1] == ">" else len(words) == len(wanted)
    return fits and all(one in ("*", ">", word) for one, word in zip(wanted, words))


def listed(items: list[bytes]) -> bytes:
    """Encodes a list with its length prefix."""
    return number(len(items), 4) + b"".join(items)


@dataclass(frozen=True)
class Content:
    """The content of a published message."""

    raw: bool
    subject: str
    payload: bytes
    headers: Mapping[str, str]

    def encode(self) -> bytes:
        return number(self.raw, 1) + sized(encoded(self.subject), 1) + self.payload

    @classmethod
    def decode(cls, fields: Fields, headers: Mapping[str, str]) -> Content:
        return cls(bool(fields.number(1)), name(fields.sized(1)), fields.rest(), headers)


@dataclass(eq=False)
class _Served:
    """A subscription that this publisher serves."""

    incarnation: int
    id: int
    pattern: str
    group: bytes
    echo: int
    wait_ms: int
    messages_max: int
    bytes_max: int
    sent: int
    dropped: int
    untaken: deque[int] = field(default_factory=deque)
    """Sizes of the messages that a blocking subscription has not consumed yet."""
    untaken_bytes: int = 0
    turn: int = 0
    stalled: bool = False
    """Whether a wait for this subscription timed out, and it has consumed nothing since."""

    def has_room(self, size: int) -> bool:
        fits = len(self.untaken) < self.messages_max and self.untaken_bytes + size <= self.bytes_max
        return fits or not self.untaken

    def count(self, size: int) -> None:
        self.sent += 1
        if self.wait_ms:
            self.untaken.append(size)
            self.untaken_bytes += size

    def took(self, taken: int) -> None:
        while len(self.untaken) > max(0, self.sent - taken):
            self.untaken_bytes -= self.untaken.popleft()
            self.stalled = False

    def counts(self, more: int = 0) -> bytes:
        return number(self.id) + number(self.sent + more) + number(self.dropped)


@dataclass
class _Node:
    peer: Peer
    expected_until: float
    left: float | None = None
    revision: int = 0
    served: dict[int, _Served] = field(default_factory=dict)


@dataclass
class Offer:
    """A message being published. ``done`` receives the number of subscribers it was sent to."""

    sender: str
    content: Content
    began: float
    deadline: float
    done: Callable[[int | Error], None]
    open: list[list[_Served]] | None = None
    """The remaining recipients: one subscription from each list must receive the message."""
    sent: int = 0


class Publisher:
    """A node's publisher. ``send`` sends a ``_publish.message``, and returns whether it was queued."""

    def __init__(self, incarnation: int, send: Callable[[Peer, bytes, Mapping[str, str]], bool]) -> None:
        self._incarnation, self._send = incarnation, send
        self._nodes: dict[int, _Node] = {}
        self._offers: list[Offer] = []
        self._turn = 0
        self.dropped = 0

    def linked(self, peers: Mapping[int, Peer], now: float) -> None:
        """Updates the nodes that support pub/sub, keyed by incarnation."""
        for incarnation, node in list(self._nodes.items()):
            if incarnation not in peers:
                node.left = now if node.left is None else node.left
                if not node.served or now - node.left > _REMEMBERED:
                    del self._nodes[incarnation]
        for incarnation, peer in peers.items():
            until = now + _EXPECTED if SUBSCRIBES in peer.labels else 0.0
            self._nodes.setdefault(incarnation, _Node(peer, until)).left = None

    def interest(self, incarnation: int, fields: Fields) -> bytes:
        """Applies a ``_publish.interest`` and returns the reply. On an error, nothing is applied."""
        node = self._nodes.get(incarnation)
        if node is None:
            raise error_of("BUSY", f"the subscriber's {LABEL} label has not arrived yet")
        base, revision = fields.number(), fields.number()
        if base not in (0, node.revision):
            return b"\x01"
        added = []
        for _ in range(fields.number(4)):
            head = (incarnation, fields.number(), name(fields.sized(1)), fields.sized(1), fields.number(1))
            limits = (fields.number(4), fields.number(4), fields.number())
            new = _Served(*head, *limits, fields.number(), fields.number())
            added.append(node.served.get(new.id, new))
        served = {**(node.served if base else {}), **{one.id: one for one in added}}
        for _ in range(fields.number(4)):
            served.pop(fields.number(), None)
        progress = [(fields.number(), fields.number(), fields.number()) for _ in range(fields.number(4))]
        others = sum(len(other.served) for other in self._nodes.values() if other is not node)
        if len(served) > min(SUBSCRIPTIONS_MAX, _SERVED_MAX - others):
            raise error_of("REFUSED", "too many subscriptions")
        node.served, node.revision, node.expected_until = served, revision, 0.0
        for which, taken, _lost in progress:
            if which in served:
                served[which].took(taken)
        return b"\x00" + listed([one.counts() for one in added])

    def publish(self, offer: Offer) -> None:
        """Queues a message for the next `tick`."""
        if len(self._offers) < _WAITING_MAX:
            self._offers.append(offer)
        else:
            offer.done(error_of("WOULD_BLOCK", f"{_WAITING_MAX} messages are waiting for slow subscribers"))

    def tick(self, now: float) -> bool:
        """Sends messages to subscribers with capacity, and returns whether any are still pending."""
        expected = any(now < node.expected_until for node in self._nodes.values())
        offers, self._offers = self._offers, []
        blocked: set[_Served] = set()
        for offer in offers:
            if not expected or now >= min(offer.began + _EXPECTED, offer.deadline):
                self._serve(offer, blocked, now)
            if offer.open == []:
                offer.done(offer.sent)
            else:
                self._offers.append(offer)
        return bool(self._offers)

    def close(self) -> None:
        """Fails the pending messages."""
        for offer in self._offers:
            offer.done(error_of("SHUTTING_DOWN", "this node was closed", effect="unknown"))

    def _wanting(self, offer: Offer) -> list[list[_Served]]:
        groups: dict[object, list[_Served]] = {}
        for node in self._nodes.values():
            for one in node.served.values():
                if (one.echo or node.peer.id != offer.sender) and matches(one.pattern, offer.content.subject):
                    groups.setdefault(one.group or one, []).append(one)
        return [sorted(members, key=self._rank) for members in groups.values()]

    def _rank(self, one: _Served) -> tuple[bool, int]:
        """Within a queue group, this node's zone is first, and then the least recently served."""
        own = self._nodes.get(self._incarnation)
        zone = own.peer.labels.get("zone") if own else None
        return zone is not None and self._nodes[one.incarnation].peer.labels.get("zone") != zone, one.turn

    def _is_there(self, one: _Served) -> bool:
        node = self._nodes.get(one.incarnation)
        return node is not None and node.left is None and one.id in node.served

    def _serve(self, offer: Offer, blocked: set[_Served], now: float) -> None:
        """Sends an offer, except to ``blocked`` subscriptions, which have an earlier message pending."""
        size = len(offer.content.payload)
        wanting = self._wanting(offer) if offer.open is None else offer.open
        offer.open = []
        batches: dict[int, list[_Served]] = {}
        for members in wanting:
            there = [one for one in members if self._is_there(one)]
            free = next((one for one in there if one not in blocked and one.has_room(size)), None)
            wait = max((one.wait_ms / 1000 for one in there if not one.stalled), default=0.0)
            if free:
                free.turn = self._turn = self._turn + 1
                batches.setdefault(free.incarnation, []).append(free)
            elif now < min(offer.began + wait, offer.deadline):
                offer.open.append(there)
                blocked.update(there)
            else:
                self._drop((there or members)[:1])
                for one in there:
                    one.stalled = True
        for peer, batch in [(self._nodes[key].peer, batch) for key, batch in batches.items()]:
            for at in range(0, len(batch), _TARGETS_MAX):
                self._send_to(peer, batch[at : at + _TARGETS_MAX], offer)

    def _send_to(self, peer: Peer, targets: list[_Served], offer: Offer) -> None:
        head = number(self._incarnation) + listed([one.counts(1) for one in targets])
        content = offer.content
        if self._send(peer, head + sized(encoded(offer.sender), 1) + content.encode(), content.headers):
            offer.sent += len(targets)
            for one in targets:
                one.count(len(content.payload))
        else:
            self._drop(targets)

    def _drop(self, targets: list[_Served]) -> None:
        self.dropped += len(targets)
        for one in targets:
            one.dropped += 1
