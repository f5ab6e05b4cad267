"""The subscriber of docs/internals/publish.md: subscriptions, their queues, and each publisher's view.

Pure. Used by the node's thread only.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Callable, Literal

from ._link import Peer
from ._publisher import SUBSCRIPTIONS_MAX, Content, listed
from ._wire import Fields, encoded, name, number, sized
from .errors import Error, error_of

OnSlow = Literal["block", "drop_oldest", "fail", "keep_latest"]
_BYTES_MAX = 64 << 20
_ASK_AGAIN = 0.1
_REMEMBERED = 600.0
"""Seconds to keep the counts for a disconnected publisher; longer than the publisher keeps its own."""


@dataclass
class Counts:
    """Message counts for one publisher and one subscription."""

    sent: int = 0
    dropped: int = 0
    taken: int = 0
    lost: int = 0
    reported: tuple[int, int] = (0, 0)


@dataclass
class Waiting:
    """A queued message, and the number of messages lost before it."""

    sender: str
    content: Content
    counts: Counts
    missed: int


@dataclass(eq=False)
class Inbox:
    """The options and message queue of one subscription."""

    pattern: str
    group: str
    echo: bool
    on_slow: OnSlow
    wait: float
    limit: int
    wake: Callable[[], None] = lambda: None
    """Called when the subscription's state changes."""
    id: int = 0
    missed: int = 0
    """Total number of lost messages."""
    error: Error | None = None
    _waiting: OrderedDict[object, Waiting] = field(default_factory=OrderedDict)
    _bytes: int = 0
    _gap: int = 0

    def encode(self, counts: Counts) -> bytes:
        wait = max(1, round(self.wait * 1000)) if self.on_slow == "block" else 0
        names = sized(encoded(self.pattern), 1) + sized(encoded(self.group), 1)
        limits = number(self.echo, 1) + number(wait, 4) + number(self.limit, 4) + number(_BYTES_MAX)
        return number(self.id) + names + limits + number(counts.sent) + number(counts.dropped)

    def catch_up(self, counts: Counts, sent: int, dropped: int) -> None:
        """Counts as lost the messages that the publisher has counted but that have not arrived."""
        on_the_way, there = max(0, sent - counts.sent), max(0, dropped - counts.dropped)
        counts.sent += on_the_way
        counts.taken += on_the_way
        counts.lost += on_the_way
        counts.dropped += there
        self._gap += on_the_way + there
        self.missed += on_the_way + there

    def put(self, sender: str, content: Content, counts: Counts) -> None:
        counts.sent += 1
        new, self._gap = Waiting(sender, content, counts, self._gap), 0
        key = content.subject if self.on_slow == "keep_latest" else object()
        if key in self._waiting:
            new.missed += self._lose(key)
        self._waiting[key] = new
        self._bytes += len(content.payload)
        while self._is_over(counts):
            if self.on_slow == "fail":
                self.error = error_of(
                    "TOO_SLOW",
                    f"the subscriber is too slow: {len(self._waiting)} messages were queued",
                    next_step="subscribe again",
                )
                break
            missed = self._lose(next(iter(self._waiting)))
            next(iter(self._waiting.values())).missed += missed
        self.wake()

    def take(self) -> Waiting | Error | None:
        return self._remove(next(iter(self._waiting))) if self._waiting else self.error

    def _is_over(self, counts: Counts) -> bool:
        if self.on_slow == "block":  # Each publisher enforces the limits itself.
            return counts.sent - counts.taken > self.limit
        return len(self._waiting) > self.limit or (self._bytes > _BYTES_MAX and len(self._waiting) > 1)

    def _remove(self, key: object) -> Waiting:
        removed = self._waiting.pop(key)
        removed.counts.taken += 1
        self._bytes -= len(removed.content.payload)
        return removed

    def _lose(self, key: object) -> int:
        lost = self._remove(key)
        lost.counts.lost += 1
        self.missed += 1
        return lost.missed + 1


@dataclass
class _Origin:
    """The state kept for one publisher."""

    peer: Peer
    left: float | None = None
    revision: int = 0
    known: frozenset[int] = frozenset()
    is_asked: bool = False
    not_before: float = 0.0
    counts: dict[int, Counts] = field(default_factory=dict)

    def forget(self) -> None:
        self.revision, self.known = 0, frozenset()


class Subscriber:
    """A node's subscriber. ``ask`` sends a ``_publish.interest``, and calls back with the reply or None."""

    def __init__(self, ask: Callable[[Peer, bytes, Callable[[bytes | None], None]], None]) -> None:
        self._ask = ask
        self._inboxes: dict[int, Inbox] = {}
        self._origins: dict[int, _Origin] = {}
        self._revision = 1

    def linked(self, peers: Mapping[int, Peer], now: float) -> None:
        """Updates the nodes that support pub/sub, keyed by incarnation."""
        for incarnation, origin in list(self._origins.items()):
            if incarnation not in peers:
                origin.forget()
                origin.left = now if origin.left is None else origin.left
                if not origin.counts or now - origin.left > _REMEMBERED:
                    del self._origins[incarnation]
        for incarnation, peer in peers.items():
            self._origins.setdefault(incarnation, _Origin(peer)).left = None
        self._wake_all()

    def add(self, inbox: Inbox) -> Error | None:
        if len(self._inboxes) >= SUBSCRIPTIONS_MAX:
            return error_of("BUSY", f"a node may have {SUBSCRIPTIONS_MAX} subscriptions")
        inbox.id = self._revision = self._revision + 1
        self._inboxes[inbox.id] = inbox
        return None

    def remove(self, inbox: Inbox) -> None:
        if self._inboxes.pop(inbox.id, None):
            self._revision += 1
            for origin in self._origins.values():
                origin.counts.pop(inbox.id, None)
        inbox.wake()

    def unaware(self, inbox: Inbox) -> list[str]:
        """Returns the linked publishers that have not confirmed a subscription."""
        linked = (origin for origin in self._origins.values() if origin.left is None)
        return [origin.peer.id for origin in linked if inbox.id not in origin.known]

    def receive(self, incarnation: int, fields: Fields, headers: Mapping[str, str]) -> None:
        """Handles a ``_publish.message``."""
        origin = self._origins.get(incarnation)
        if origin is None or fields.number() != incarnation:
            raise error_of("INVALID_PAYLOAD", "the message's origin is not a publisher")
        targets = _counts(fields)
        sender, content = name(fields.sized(1)) or origin.peer.id, Content.decode(fields, headers)
        for which, sent, dropped in targets:
            counts = origin.counts.get(which)
            if counts and sent > counts.sent:
                inbox = self._inboxes[which]
                inbox.catch_up(counts, sent - 1, dropped)
                inbox.put(sender, content, counts)
                if inbox.error:
                    self.remove(inbox)

    def tick(self, now: float) -> bool:
        """Sends updates to out-of-date publishers, and returns whether any update is deferred."""
        later = False
        for origin in list(self._origins.values()):
            if origin.left is not None or origin.is_asked:
                continue
            if now < origin.not_before:
                later = True
            elif origin.revision != self._revision or self._progress(origin):
                self._tell(origin, now)
        return later

    def close(self) -> None:
        """Wakes all waiters, so that they see that the node is closed."""
        self._wake_all()

    def _wake_all(self) -> None:
        for inbox in self._inboxes.values():
            inbox.wake()

    def _progress(self, origin: _Origin) -> list[int]:
        """Returns the subscriptions that lost messages, or freed capacity that the publisher may need."""
        return [
            which
            for which, counts in origin.counts.items()
            if counts.lost != counts.reported[1]
            or (counts.taken != counts.reported[0] and self._inboxes[which].on_slow == "block")
        ]

    def _tell(self, origin: _Origin, now: float) -> None:
        revision, wanted = self._revision, frozenset(self._inboxes)
        new = sorted(wanted - origin.known)
        added = [self._inboxes[which].encode(origin.counts.setdefault(which, Counts())) for which in new]
        removed = [number(which) for which in origin.known - wanted]
        progress = []
        for which in self._progress(origin) if origin.revision else new:
            counts = origin.counts[which]
            counts.reported = (counts.taken, counts.lost)
            progress.append(number(which) + number(counts.taken) + number(counts.lost))

        def answered(reply: bytes | None) -> None:
            origin.is_asked = False
            try:
                known = _counts(Fields(reply[1:])) if reply and reply[0] == 0 else None
            except Error:
                known = None
            if known is None:
                origin.forget()
                origin.not_before = now + _ASK_AGAIN
                return
            origin.revision, origin.known = revision, wanted
            for which, sent, dropped in known:
                if which in origin.counts:
                    self._inboxes[which].catch_up(origin.counts[which], sent, dropped)
                    self._inboxes[which].wake()

        origin.is_asked = True
        lists = listed(added) + listed(removed) + listed(progress)
        self._ask(origin.peer, number(origin.revision) + number(revision) + lists, answered)


def _counts(fields: Fields) -> list[tuple[int, int, int]]:
    return [(fields.number(), fields.number(), fields.number()) for _ in range(fields.number(4))]
