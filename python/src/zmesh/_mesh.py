"""The I/O-free core of a node: peers, in-flight requests and envelope handling.

Pure: time enters as ``now``, and effects leave through `Wire`. Used by one thread only.

A *link* is one connection, outbound or inbound. A peer is reachable from the end of the handshake until its
link is lost, which fails all requests on the link with ``PEER_LOST``.
"""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, Callable

from ._envelope import (
    ENVELOPE_BYTES,
    FEATURES,
    PART,
    PAYLOAD_BYTES,
    REPLICATED_EXTRA_BYTES,
    SYSTEM_PAYLOAD_BYTES,
    VERSION,
    Envelope,
    Kind,
    Malformed,
    decode,
    parts,
    read,
    write,
)
from ._link import Call, Identity, Link, Message, Peer, Sent, Target, To, Wire, fits, is_address
from .errors import Error, error_of, number_of

PEERS_MAX = 1_024
IN_FLIGHT_MAX = 10_000
_REDIAL_AFTER = (0.05, 2.0)
_GREETING_TIMEOUT = 5.0
_STARTING = 1.0
"""Seconds after startup during which a request waits for a peer that has not joined yet."""
_OTHERS_MAY_TAKE = {"BUSY", "NO_HANDLER", "PROTOCOL_NOT_READY", "SHUTTING_DOWN", "WOULD_BLOCK"}
"""Errors that had no effect and are specific to one peer, so another peer can be tried."""
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}\Z")
_REFUSALS = {
    "Capacity": (30.0, "the node accepts no more peers"),
    "Cluster": (None, "the node belongs to another mesh: pass its name as `mesh`"),
    "DuplicateId": (0.3, "another node with this id has joined: choose another name"),
    "Key": (30.0, "the key is not allowed under this name: see `zmesh key allow`"),
    "Itself": (None, "the node dialed itself"),
    "Malformed": (None, "the handshake is malformed"),
    "Stale": (30.0, "a newer incarnation of this node has joined"),
    "Stopping": (1.0, "the node is stopping"),
    "Version": (None, "the node speaks another version of the protocol"),
}
"""For each refusal: the seconds until the handshake is retried (None: never), and the message."""


class Mesh:
    """The state of one node."""

    def __init__(
        self,
        me: Identity,
        wire: Wire,
        addresses: list[str],
        *,
        now: float,
        ping_interval: float,
        silence: float,
        allow: Mapping[str, str] | None = None,
        changed: Callable[[dict[str, Peer]], None] = lambda peers: None,
    ) -> None:
        self.me, self.wire = me, wire
        self.targets = {address: Target(address, given=True) for address in addresses}
        self.links: dict[Any, Link] = {}
        self.calls: dict[int, Call] = {}
        self.early: list[Call] = []
        self.counters: Counter[str] = Counter()
        self._changed = changed
        self._ping_interval, self._silence, self._allow = ping_interval, silence, allow
        self._started = self._ticked = now
        self._next_request = random.getrandbits(62) | 1
        self._soonest = now
        self._turn = 0
        self._scolded: dict[Any, float] = {}

    # Peers

    def peers(self) -> dict[str, Peer]:
        """Returns the joined peers by node id."""
        return {link.peer.id: link.peer for link in self.links.values() if link.peer}

    def _route(self, to: To, tried: Sequence[Link] = ()) -> Link | None:
        known = [link for link in self.links.values() if link not in tried]
        found = [link for link in known if link.peer and fits(link.peer, to)]
        if isinstance(to, (str, Peer)) or not found:
            return found[-1] if found else None  # The newest link, if the node was restarted.
        self._turn += 1
        return found[self._turn % len(found)]

    def is_starting(self, now: float) -> bool:
        """Whether the node has just started and is still dialing an address for the first time."""
        untried = any(not target.problem and not target.leads_to for target in self.targets.values())
        return untried and now < self._started + _STARTING

    def problems(self) -> str:
        """Describes why configured addresses are not connected."""
        given = [target for target in self.targets.values() if target.given and target.problem]
        return "; ".join(f"{target.address.partition('#')[0]}: {target.problem}" for target in given)

    # Calls

    def call(self, call: Call, now: float) -> None:
        """Sends a request or tick. `call.done` is called exactly once, whatever the outcome."""
        link = self._route(call.to, call.tried)
        if link is None:
            starting = now < min(call.deadline, self._started + _STARTING) and self.targets
            if starting and not isinstance(call.to, Peer) and len(self.early) < IN_FLIGHT_MAX:
                self.early.append(call)
                self._soonest = min(self._soonest, call.deadline, self._started + _STARTING)
            else:
                call.done(self.missing(call.to))
            return
        limit = _payload_max(call.subject)
        left = call.deadline - now
        if len(call.payload) > limit:
            text = f"payload of {len(call.payload)} bytes is over the limit of {limit}"
            call.done(error_of("PAYLOAD_TOO_LARGE", text))
        elif left <= 0:
            call.done(error_of("EXPIRED", "the deadline passed before anything was sent"))
        elif len(self.calls) >= IN_FLIGHT_MAX:
            call.done(error_of("WOULD_BLOCK", f"{IN_FLIGHT_MAX} requests are already in flight"))
        else:
            self._send_call(call, link, left, now)

    def _send_call(self, call: Call, link: Link, left: float, now: float) -> None:
        request = 0
        if not call.tick:
            request = self._next_request = self._next_request + 1
        kind = Kind.TICK if call.tick else Kind.REQUEST
        time_left = max(1, int(min((left - call.grace) * 1000 + 0.999, 0xFFFFFFFF)))
        fields: dict[str, Any] = {"subject": call.subject, "payload": call.payload, "raw": call.raw}
        if link.takes_headers:
            fields["headers"] = call.headers
        if not self._send(link, now, kind, request=request, time_left=time_left, **fields):
            if self.links.get(link.key) is link:
                call.done(error_of("WOULD_BLOCK", "the send queue for the peer is full"))
            else:  # The link is gone and nothing was sent; another peer may match.
                self.call(call, now)
        elif call.tick:
            call.done((b"", True))
        else:
            call.link = link
            if not isinstance(call.to, Mapping):  # It will not be retried on another peer.
                call.payload = b""
            self.calls[request] = call
            self._soonest = min(self._soonest, call.deadline)

    def missing(self, to: To) -> Error:
        """Returns the error for a destination that matches no peer."""
        problems = self.problems()
        because = f" ({problems})" if problems else ""
        if isinstance(to, (str, Peer)):
            name = to if isinstance(to, str) else to.id
            return error_of("NODE_NOT_FOUND", f"{name} has not joined{because}")
        return error_of("NO_NODES_MATCH_FILTER", f"no joined peer has the labels {dict(to)}{because}")

    def reply(self, message: Message, answer: tuple[bytes, bool] | tuple[int, str], now: float) -> None:
        """Replies to a request with a payload, or with an error code and message."""
        head, tail = answer
        if isinstance(head, bytes):
            sent = self._send(
                message.link, now, Kind.REPLY, request=message.request, payload=head, raw=bool(tail)
            )
        else:
            text = str(tail).encode("utf-8", "replace")[:4096]
            sent = self._send(message.link, now, Kind.ERROR, request=message.request, code=head, payload=text)
        if not sent:
            self.counters["replies_lost"] += 1

    def _send(self, link: Link, now: float, kind: Kind, **fields: Any) -> bool:
        if self.links.get(link.key) is not link:
            return False
        to = link.peer.incarnation if link.peer and kind is not Kind.HELLO else 0
        to = fields.pop("to", to)
        sent_at = int(now * 1000) & 0xFFFFFFFF
        envelope = Envelope(kind, self.me.incarnation, to, link.sent, sent_at=sent_at, **fields)
        frame = envelope.encode()
        sent = Sent.QUEUED
        for part in parts(frame) if link.peer and "_parts" in link.peer.labels else [frame]:
            sent = self.wire.send(link, part)
            if sent is not Sent.QUEUED:  # The receiver discards an incomplete envelope.
                break
        if sent is Sent.GONE:
            self.lost(link, now, "the connection was lost")
        if sent is not Sent.QUEUED:
            return False
        link.sent = link.sent + 1 & 0xFFFFFFFF
        return True

    # Timers

    def tick(self, now: float) -> float:
        """Runs due timers, and returns when to call it next."""
        paused = now - self._ticked - 2 * self._ping_interval
        self._ticked = now
        for link in list(self.links.values()):
            if paused > 0:  # This process was paused, so the peer's silence proves nothing.
                link.heard = min(now, link.heard + paused + self._ping_interval)
            self._tend(link, now)
        for target in list(self.targets.values()):
            self._redial(target, now)
        if now >= self._soonest:
            self._expire(now)
        due = [target.due for target in self.targets.values() if target.due is not None and not target.link]
        pings = [
            link.pinged + self._ping_interval for link in self.links.values() if link.target and link.peer
        ]
        return min([now + self._ping_interval, self._soonest, *due, *pings])

    def _tend(self, link: Link, now: float) -> None:
        if now - link.heard > (self._silence if link.peer else _GREETING_TIMEOUT):
            self.lost(link, now, "heartbeat timed out" if link.peer else "the handshake timed out")
        elif link.target and link.peer and now - link.pinged >= self._ping_interval:
            link.pinged, link.pings = now, link.pings + 1
            self._send(link, now, Kind.PING, payload=write([link.pings, 1]))
        elif link.target and not link.peer and link.greeted >= 0 and now - link.greeted >= 1:
            self._greet(link, now)

    def _redial(self, target: Target, now: float) -> None:
        if target.link or target.due is None or now < target.due:
            return
        for link in self.links.values():
            known = link.peer and (
                link.peer.incarnation == target.leads_to or link.peer.address == target.address
            )
            if known:  # A listener keeps one link per incarnation; a second one would close the first.
                target.due = now + _REDIAL_AFTER[1]
                return
        if not target.given and target.tries > 8:  # Gossip announces the address again if it returns.
            del self.targets[target.address]
            return
        target.link = self.wire.dial(target, now)
        self.links[target.link.key] = target.link

    def _expire(self, now: float) -> None:
        early, self.early = self.early, []
        for call in early:
            self.call(call, now)
        for request, call in list(self.calls.items()):
            if now >= call.deadline:
                del self.calls[request]
                call.done(error_of("REQUEST_TIMEOUT", f"no reply to {call.subject} before the deadline"))
        waiting = [call.deadline for call in self.calls.values()]
        if self.early:
            waiting.append(self._started + _STARTING)
        self._soonest = min(waiting, default=now + 3600)

    # Connections

    def connected(self, link: Link, now: float) -> None:
        """Handles an established outbound connection."""
        if self.links.get(link.key) is link:
            self._greet(link, now)

    def _greet(self, link: Link, now: float) -> None:
        link.greeted = now
        self._send(link, now, Kind.HELLO, payload=self.me.greeting())

    def lost(self, link: Link, now: float, why: str, again: float | None = 0.0) -> None:
        """Closes a lost or abandoned link. ``again`` is the minimum redial delay; None means never."""
        if self.links.pop(link.key, None) is not link:
            return
        self.wire.hang_up(link)
        for request, call in list(self.calls.items()):
            if call.link is link:
                del self.calls[request]
                peer = link.peer.id if link.peer else "the peer"
                call.done(error_of("PEER_LOST", f"{peer} was lost before it replied: {why}"))
        target = link.target
        if target:
            least, most = _REDIAL_AFTER
            target.link, target.problem = None, why
            target.tries = 0 if link.peer else target.tries + 1
            wait = min(most, least * 2**target.tries) * random.uniform(0.5, 1)
            target.due = None if again is None else now + max(again * random.uniform(0.5, 1), wait)
        if link.peer:
            self._changed(self.peers())

    def close(self, now: float) -> None:
        """Sends `Goodbye` to all peers, and fails the pending requests."""
        for link in list(self.links.values()):
            if link.peer:
                self._send(link, now, Kind.GOODBYE)
            self.lost(link, now, "this node was closed")
        for call in self.early:
            call.done(error_of("SHUTTING_DOWN", "this node was closed"))

    # Incoming frames

    def received(self, link: Link, frame: bytes, now: float) -> None:
        """Handles a frame received on a known link."""
        if frame.startswith(PART):
            whole = self._accept_part(link, frame, now)
            if whole is None:
                return
            frame = whole
        try:
            for envelope in decode(frame):
                if self.links.get(link.key) is link:
                    self._accept(link, envelope, now)
        except Malformed:
            self.counters["malformed"] += 1

    def _accept_part(self, link: Link, frame: bytes, now: float) -> bytes | None:
        """Buffers a part of a large envelope, and counts it as activity. Returns the completed envelope."""
        total, at = int.from_bytes(frame[4:8], "little"), int.from_bytes(frame[8:12], "little")
        part = frame[12:]
        if at == 0 and link.peer:
            link.parts, link.answered = bytearray(), now
        if link.parts is None:
            # A later part of a rejected envelope.
            self.counters["malformed"] += at == 0
            return None
        if len(link.parts) != at or not part or not at + len(part) <= total <= ENVELOPE_BYTES:
            link.parts = None
            self.counters["malformed"] += 1
            return None
        link.heard = now
        link.parts += part
        if len(link.parts) == total:
            whole, link.parts = bytes(link.parts), None
            return whole
        if link.target is None and now - link.answered >= 0.5:
            # The dialer's pings are queued behind the envelope, so this pong is unsolicited.
            link.answered = now
            self._send(link, now, Kind.PONG, payload=write([0, 1]))
        return None

    def received_by_listener(self, key: Any, identity: str | None, frame: bytes, now: float) -> None:
        """Handles a frame received by the listener on connection ``key``, from public key ``identity``."""
        link = self.links.get(key)
        if link:
            if link.identity == identity and self.admits(link.peer.id if link.peer else None, identity):
                self.received(link, frame, now)
            else:
                self.counters["foreign_key"] += 1
            return
        try:
            first = next(decode(frame))
        except Malformed:
            self.counters["malformed"] += 1
            return
        link = Link(None, key, now)
        link.identity = identity
        self.links[key] = link
        if first.kind is Kind.HELLO:
            self.received(link, frame, now)
        elif first.kind in (Kind.PING, Kind.REQUEST, Kind.TICK):
            if len(self._scolded) > PEERS_MAX:
                self._scolded.clear()
            if now - self._scolded.get(key, -1.0) >= 1:
                self._scolded[key] = now
                self._send(link, now, Kind.HELLO_AGAIN, to=first.sender)
        if not link.peer:
            self.links.pop(key, None)

    def _accept(self, link: Link, envelope: Envelope, now: float) -> None:
        kind, peer = envelope.kind, link.peer
        handshake = kind in (Kind.HELLO, Kind.WELCOME, Kind.REFUSE, Kind.HELLO_AGAIN)
        if not handshake and (peer is None or envelope.sender != peer.incarnation):
            self.counters["not_joined"] += 1
            return
        link.heard = now
        if link.expected is not None and envelope.sequence != link.expected:
            self.counters["lost_on_links"] += min(envelope.sequence - link.expected & 0xFFFFFFFF, 1 << 16)
        link.expected = envelope.sequence + 1 & 0xFFFFFFFF
        late = link.lateness.of(envelope.sent_at, now)
        if kind in (Kind.REPLY, Kind.ERROR):
            self._accept_reply(link, envelope, now)
        elif kind in (Kind.REQUEST, Kind.TICK):
            self._accept_message(link, envelope, late, now)
        elif len(envelope.payload) > SYSTEM_PAYLOAD_BYTES:
            self.counters["malformed"] += 1
        else:
            try:
                self._accept_system(link, envelope, read(envelope.payload), now)
            except (ValueError, TypeError, LookupError, AttributeError):
                self.counters["malformed"] += 1
                if kind is Kind.HELLO:
                    self._refuse(link, envelope, "Malformed", now)

    def _accept_reply(self, link: Link, envelope: Envelope, now: float) -> None:
        call = self.calls.get(envelope.request)
        if call is None or call.link is not link:
            self.counters["late_replies"] += 1
            return
        del self.calls[envelope.request]
        if envelope.kind is Kind.REPLY:
            call.done((envelope.payload, envelope.raw))
            return
        error = error_of(envelope.code, envelope.payload.decode("utf-8", "replace"))
        call.tried.append(link)
        others = isinstance(call.to, Mapping) and self._route(call.to, call.tried)
        if others and error.code in _OTHERS_MAY_TAKE and now < call.deadline:
            self.call(call, now)
        else:
            call.done(error)

    def _accept_message(self, link: Link, envelope: Envelope, late: int, now: float) -> None:
        peer = link.peer
        assert peer is not None, "checked for every envelope outside the handshake"
        left = (envelope.time_left - late) / 1000
        message = Message(
            link, peer, envelope.subject, envelope.payload, envelope.raw, envelope.request,
            now + left if envelope.time_left else None, envelope.headers,
        )  # fmt: skip
        refusal = None
        if envelope.to != self.me.incarnation:
            refusal = "PROTOCOL_NOT_READY"
        elif envelope.time_left and left <= 0:
            refusal = "EXPIRED"
        elif len(envelope.payload) > _payload_max(envelope.subject):
            refusal = "PAYLOAD_TOO_LARGE"
        elif envelope.subject.startswith("_") and not envelope.subject.startswith("_publish."):
            refusal = "NO_HANDLER"
        if refusal is None:
            self.wire.deliver(message)
            return
        self.counters["refused"] += 1
        if envelope.request:
            error = error_of(refusal)
            self.reply(message, (number_of(refusal), error.args[0]), now)

    def _accept_system(self, link: Link, envelope: Envelope, fields: Any, now: float) -> None:
        kind = envelope.kind
        if kind is Kind.GOODBYE:
            self.lost(link, now, "the node left")
        elif kind is Kind.LABELS:
            revision, labels = _whole(fields[0]), fields[1]
            if revision > link.revision and link.peer:
                self._join(
                    link,
                    Peer(link.peer.id, link.peer.incarnation, link.peer.address, _labels(labels)),
                    revision,
                )
        elif link.target is None:
            if kind is Kind.HELLO:
                self._welcome(link, envelope, fields, now)
            elif kind is Kind.PING:
                self._send(link, now, Kind.PONG, payload=write([_whole(fields[0]), 1]))
                if len(fields) > 1 and _whole(fields[1]) > link.revision:
                    self._send(link, now, Kind.HELLO_AGAIN)
        elif kind is Kind.WELCOME:
            peer = _greeted(fields, self.me.mesh, envelope.sender)
            link.target.tries, link.target.problem, link.target.leads_to = 0, "", peer.incarnation
            for other in list(self.links.values()):
                if (
                    other is not link
                    and other.target
                    and other.peer
                    and other.peer.incarnation == peer.incarnation
                ):
                    self.lost(other, now, "")  # Two addresses lead to this node.
            link.takes_headers = _takes_headers(fields)
            self._join(link, peer, _revision(fields))
        elif kind is Kind.REFUSE:
            again, text = _REFUSALS.get(str(fields[0]), (30.0, f"the node refused: {fields[0]}"))
            self.lost(link, now, text, again)
        elif kind is Kind.HELLO_AGAIN or (
            kind is Kind.PONG and len(fields) > 1 and _whole(fields[1]) > link.revision
        ):
            self._greet(link, now)
        elif kind is Kind.PEERS:
            self._learn(fields[0], "#" in link.target.address)

    def _join(self, link: Link, peer: Peer, revision: int) -> None:
        if link.peer and link.peer.incarnation != peer.incarnation:
            for request, call in list(self.calls.items()):
                if call.link is link:
                    del self.calls[request]
                    call.done(error_of("PEER_LOST", f"{peer.id} was restarted before it replied"))
        link.peer, link.revision = peer, revision
        early, self.early = self.early, []
        for call in early:
            self.call(call, self._ticked)
        self._changed(self.peers())

    def _learn(self, known: Any, with_keys: bool) -> None:
        for _id, incarnation, address in known[:PEERS_MAX]:
            known = incarnation == self.me.incarnation or address in self.targets
            if known or not is_address(address) or len(self.targets) >= PEERS_MAX // 4:
                continue
            if ("#" in address) == with_keys:
                self.targets[address] = Target(address, given=False)

    # Listener

    def admits(self, name: str | None, key: str | None) -> bool:
        """Whether this key may connect under this node id. Any allowed key may use an unlisted id."""
        if self._allow is None:
            return True
        return key is not None and self._allow.get(name or "", key) == key and key in self._allow.values()

    def _welcome(self, link: Link, envelope: Envelope, fields: Any, now: float) -> None:
        peer = _greeted(fields, None, envelope.sender)
        namesakes = [
            other for other in self.links.values()
            if other is not link and other.peer
            and other.peer.id == peer.id and other.peer.incarnation != peer.incarnation
        ]  # fmt: skip
        refusal = None
        if fields[0] != VERSION:
            refusal = "Version"
        elif fields[1] != self.me.mesh:
            refusal = "Cluster"
        elif peer.incarnation == self.me.incarnation:
            refusal = "Itself"
        elif not self.admits(peer.id, link.identity):
            refusal = "Key"
        elif peer.id == self.me.id or any(
            now - other.heard < 1.5 * self._ping_interval for other in namesakes
        ):
            refusal = "DuplicateId"
        elif len(self.links) > PEERS_MAX:
            refusal = "Capacity"
        if refusal:
            self._refuse(link, envelope, refusal, now)
            return
        for other in namesakes:
            self.lost(other, now, "a newer incarnation replaced it")
        known = link.peer is not None
        link.peer, link.revision = peer, _revision(fields)
        link.takes_headers = _takes_headers(fields)
        self._send(link, now, Kind.WELCOME, payload=self.me.greeting())
        if not known:
            self._changed(self.peers())

    def _refuse(self, link: Link, envelope: Envelope, reason: str, now: float) -> None:
        self._send(link, now, Kind.REFUSE, to=envelope.sender, payload=write([reason]))


def _payload_max(subject: str) -> int:
    return PAYLOAD_BYTES + (REPLICATED_EXTRA_BYTES if subject.startswith("_") else 0)


def _whole(value: Any) -> int:
    if not isinstance(value, int) or value < 0:
        raise ValueError("not a non-negative integer")
    return value


def _labels(value: Any) -> Mapping[str, str]:
    if not isinstance(value, dict) or not all(
        isinstance(text, str) for pair in value.items() for text in pair
    ):
        raise ValueError("invalid labels")
    return MappingProxyType(dict(list(value.items())[:64]))


def _revision(fields: Any) -> int:
    return _whole(fields[6]) if len(fields) > 6 else 0


def _takes_headers(fields: Any) -> bool:
    return len(fields) > 7 and _whole(fields[7]) & FEATURES != 0


def _greeted(fields: Any, mesh: str | None, sender: int) -> Peer:
    _version, cluster, name, incarnation, address, labels = fields[:6]
    named = isinstance(name, str) and _NAME.match(name)
    if not named or incarnation != sender or not isinstance(address, (str, type(None))):
        raise ValueError("invalid handshake")
    if mesh is not None and cluster != mesh:
        raise ValueError("the node belongs to another mesh")
    return Peer(name, incarnation, address, _labels(labels))
