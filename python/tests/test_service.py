"""The state that a Raft group's client keeps between attempts, tested against mock replicas."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any, Callable

import pytest

import zmesh
from zmesh import Peer
from zmesh._runtime import Threads, run
from zmesh._service import Service

OPENED = bytes(17) + b"\0" + (7).to_bytes(8, "little")
DONE = bytes(17) + b"\0" + bytes(8) + b"answer"
EXPIRED = bytes(17) + b"\x01\x01"
LOST = zmesh.error_of("PEER_LOST")


class Replicas:
    """A mock node that answers requests from a list."""

    copies = None

    def __init__(self, *answers: bytes | zmesh.Error, peers: list[Peer] | None = None) -> None:
        self._runtime = Threads(1)
        self._answers = list(answers)
        self.asked: list[tuple[str, bytes]] = []
        self.known = peers or [peer("a", leads=True), peer("b")]
        self.avoided: list[str] = []
        self.service = Service(self, "kv")  # type: ignore[arg-type]

    def peers(self) -> list[Peer]:
        return self.known

    def _avoid(self, peer: Peer, seconds: float) -> None:
        self.avoided.append(peer.id)

    def _avoids(self, peer: Peer) -> bool:
        return peer.id in self.avoided

    async def _ask(
        self, to: Peer, subject: str, payload: bytes, raw: bool, deadline: float, **more: Any
    ) -> Any:
        self.asked.append((to.id, payload))
        answer = self._answers.pop(0) if self._answers else LOST
        if isinstance(answer, zmesh.Error):
            raise answer
        return answer, True

    def write(self, timeout: float = 5.0) -> bytes:
        return run(self.service.command(b"write", time.monotonic() + timeout)).fields.rest()

    def fails(self, does: Callable[[], Any]) -> tuple[str, str]:
        with pytest.raises(zmesh.Error) as caught:
            does()
        return caught.value.code, caught.value.effect


def peer(name: str, cluster: str = "one", *, leads: bool = False, former: str = "") -> Peer:
    labels = {
        "_kv.raft": "1",
        "_kv.cluster": cluster,
        "_kv.former": former,
        "_kv.role": "leader" if leads else "",
    }
    return Peer(name, ord(name[0]), None, labels)


def submission(session: int, serial: int, lowest: int) -> bytes:
    return b"\x01" + b"".join(number.to_bytes(8, "little") for number in (session, serial, lowest)) + b"write"


def test_lost_reply_is_retried_with_the_same_sequence_number() -> None:
    """The retry goes to another replica, and the write is applied once."""
    replicas = Replicas(OPENED, zmesh.error_of("PEER_LOST"), DONE, DONE)
    assert replicas.write() == b"answer"
    assert replicas.asked[1:] == [("a", submission(7, 1, 1)), ("b", submission(7, 1, 1))]
    replicas.write()
    assert replicas.asked[-1][1] == submission(7, 2, 2), "the first outcome may be forgotten"


def test_expired_session_is_replaced_if_nothing_was_applied() -> None:
    """After an attempt whose reply was lost, only the caller can decide what to do."""
    later = OPENED[:-8] + (9).to_bytes(8, "little")
    replicas = Replicas(OPENED, EXPIRED, later, DONE)
    assert replicas.write() == b"answer" and replicas.asked[-1][1] == submission(9, 1, 1)
    replicas = Replicas(OPENED, zmesh.error_of("PEER_LOST"), EXPIRED)
    assert replicas.fails(replicas.write) == ("SESSION_EXPIRED", "unknown")


def test_first_command_is_named_if_the_replicas_support_it() -> None:
    """The name is the same in every attempt. The second command opens a session."""
    told = {"_agreed": "log0:2 kv:3", "_applied": "log0:90 kv:70"}
    knowing = [peer("a", leads=True), peer("b")]
    knowing = [replace(one, labels={**one.labels, **told}) for one in knowing]
    replicas = Replicas(LOST, DONE, OPENED, DONE, peers=knowing)
    assert replicas.write() == replicas.write() == b"answer"
    (_, first), (_, again), (_, opening), (_, second) = replicas.asked
    assert first == again and first[8] & first[16] & 0x80
    assert first[17:] == (70).to_bytes(8, "little") + b"write"
    assert opening[:1] == b"\x02" and second == submission(7, 1, 1)

    replicas = Replicas(EXPIRED, OPENED, DONE, peers=knowing)
    assert replicas.write() == b"answer" and replicas.asked[-1][1] == submission(7, 1, 1)


def test_one_unknown_attempt_makes_the_effect_unknown() -> None:
    """This holds even if the last attempt certainly had no effect."""
    full = zmesh.error_of("PAYLOAD_TOO_LARGE")
    replicas = Replicas(OPENED, zmesh.error_of("PEER_LOST"), full)
    assert replicas.fails(replicas.write) == ("PAYLOAD_TOO_LARGE", "unknown")
    replicas = Replicas(OPENED, *[zmesh.error_of("NO_QUORUM") for _ in range(99)])
    assert replicas.fails(lambda: replicas.write(0.3)) == ("NO_QUORUM", "none")
    replicas = Replicas(OPENED)
    assert replicas.fails(lambda: replicas.write(0.3)) == ("REQUEST_TIMEOUT", "unknown")


def test_no_id_is_sent_to_another_cluster() -> None:
    """A session is replaced, unless a command sent in it may have been applied."""
    replicas = Replicas(OPENED, DONE, OPENED, DONE)
    replicas.write()
    replicas.known = [peer("a"), peer("c", "two", leads=True, former="one")]
    replicas.write()
    assert [to for to, _ in replicas.asked] == ["a", "a", "c", "c"]
    assert replicas.asked[2][1][:1] == b"\x02", "another session is opened first"

    replicas = Replicas(OPENED, DONE)
    replicas.write()
    replicas.known = [peer("c", "two")]
    query = replicas.service.query(b"revision 7", time.monotonic() + 1, cluster="one")
    assert replicas.fails(lambda: run(query)) == ("OTHER_CLUSTER", "none") and len(replicas.asked) == 2
