"""Connects a node's publisher and subscriber to its peers and to each other.

Pure: time enters as ``now``. Used by the node's thread only.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Callable

from ._envelope import check_subject
from ._link import Call, Message, Peer
from ._mesh import Mesh
from ._publisher import LABEL, SUBSCRIBES, Content, Offer, Publisher
from ._subscriber import Subscriber
from ._wire import Fields, number
from .errors import Error, error_of, number_of

INTEREST, MESSAGE, RELAY = "_publish.interest", "_publish.message", "_publish.relay"
_ANSWER_MAX = 5.0
_LOOK_AGAIN = 0.02


def announced(incarnation: int) -> dict[str, str]:
    """Returns the labels that announce pub/sub support."""
    return {LABEL: f"{incarnation:016x}", SUBSCRIBES: "1"}


class Publishing:
    """Publish and subscribe on one node."""

    def __init__(self, mesh: Mesh, me: Peer, now: float) -> None:
        self._mesh, self._me, self._now = mesh, me, now
        self.publisher = Publisher(me.incarnation, self._send)
        self.subscriber = Subscriber(self._ask)
        self.linked({}, now)

    def linked(self, peers: Mapping[str, Peer], now: float) -> None:
        """Updates the set of joined peers."""
        taking_part = {peer.incarnation: peer for peer in [self._me, *peers.values()] if LABEL in peer.labels}
        self.publisher.linked(taking_part, now)
        self.subscriber.linked(taking_part, now)

    def tick(self, now: float) -> float:
        """Runs due work, and returns when to call it next."""
        self._now = now
        waits = [self.subscriber.tick(now), self.publisher.tick(now)]
        return now + (_LOOK_AGAIN if any(waits) else 3600)

    def close(self) -> None:
        """Fails pending publishes, and wakes waiting subscribers."""
        self.publisher.close()
        self.subscriber.close()

    def deliver(self, message: Message, now: float) -> None:
        """Handles a message whose subject starts with ``_publish.``."""

        def reply(result: bytes | int | Error) -> None:
            if not message.request:
                self._mesh.counters["malformed"] += 1
            elif isinstance(result, Error):
                self._mesh.reply(message, (number_of(result.code), result.args[0]), self._now)
            else:
                self._mesh.reply(
                    message, (number(result) if isinstance(result, int) else result, True), self._now
                )

        self._now, sender, fields = now, message.sender, Fields(message.payload)
        try:
            if message.subject == MESSAGE:
                self.subscriber.receive(sender.incarnation, fields, message.headers)
            elif message.subject == INTEREST:
                reply(self.publisher.interest(sender.incarnation, fields))
            elif message.subject == RELAY:
                content = Content.decode(fields, message.headers)
                check_subject(content.subject)
                deadline = message.deadline or now + _ANSWER_MAX
                self.publisher.publish(Offer(sender.id, content, now, deadline, reply))
            else:
                reply(error_of("NO_HANDLER", f"no handler for {message.subject}"))
        except Error as error:
            reply(error)

    def _send(self, to: Peer, payload: bytes, headers: Mapping[str, str]) -> bool:
        if to is self._me:
            self.subscriber.receive(to.incarnation, Fields(payload), headers)
            return True
        results: list[object] = []
        call = Call(
            to, MESSAGE, payload, True, self._now + _ANSWER_MAX, results.append, True, headers=headers
        )
        self._mesh.call(call, self._now)
        return not isinstance(results[0], Error)

    def _ask(self, to: Peer, payload: bytes, answered: Callable[[bytes | None], None]) -> None:
        def done(result: tuple[bytes, bool] | Error) -> None:
            answered(None if isinstance(result, Error) else result[0])

        if to is self._me:
            try:
                answered(self.publisher.interest(to.incarnation, Fields(payload)))
            except Error as error:
                done(error)
        else:
            self._mesh.call(Call(to, INTEREST, payload, True, self._now + _ANSWER_MAX, done), self._now)
