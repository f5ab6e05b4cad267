"""A client of one Raft group: the store, or one shard of the log.

A command is sent in a *session* with a *sequence number*, so it can be retried until a replica answers and is
still applied once. A program's first command is a *named command* instead, which costs only one Raft log
entry. Session ids and names, like revisions, belong to one cluster and are never sent to another.
"""

from __future__ import annotations

import random
import secrets
import threading
import time
from concurrent.futures import Future
from typing import TYPE_CHECKING, NamedTuple

from ._link import Call, Peer
from ._wire import Fields, number
from .errors import Effect, Error, error_of

if TYPE_CHECKING:
    from ._node import Node

_ATTEMPT = 2.0
"""Seconds without a reply after which another replica is tried."""
_AVOIDED = 10.0
"""Seconds for which an unresponsive replica is used only as a last resort."""
_PAUSES = (0.01, 0.25)
_AGREEMENT = 3.0
"""Seconds that a command waits for the members to agree on its feature level."""
OUTDATED = "a member runs an earlier release or has never started"
_IDLE_MS = 600_000
_NAMES_LEVEL = 3
"""The lowest feature level that supports named commands."""
_OUTCOMES = {
    1: "SESSION_EXPIRED",
    2: "SESSION_FULL",
    3: "INVALID_PAYLOAD",
    4: "SERIAL_MISMATCH",
    5: "STALE_SERIAL",
}
_ELSEWHERE = {
    "PEER_LOST",
    "REQUEST_TIMEOUT",
    "SHUTTING_DOWN",
    "NODE_NOT_FOUND",
    "NO_REPLICA",
    "IO_ERROR",
    "CORRUPT",
}
"""Errors after which another replica is preferred."""


class Answer(NamedTuple):
    """A response from a Raft group."""

    fields: Fields
    cluster: str
    """The cluster that the revisions, offsets and ids in the response belong to."""


class _Reply(NamedTuple):
    data: bytes
    cluster: str
    in_doubt: bool
    """Whether an earlier attempt may have been applied."""


class _Session:
    """The sequence numbers of one session. Replicas discard outcomes below the lowest one in use."""

    def __init__(self, id: int, cluster: str) -> None:
        self.id, self.cluster = id, cluster
        self._next = 1
        self._in_use: set[int] = set()
        self._lock = threading.Lock()

    def begin(self) -> tuple[int, int]:
        """Returns a new sequence number, and the lowest one in use."""
        with self._lock:
            serial, self._next = self._next, self._next + 1
            self._in_use.add(serial)
            return serial, min(self._in_use)

    def end(self, serial: int) -> None:
        """Releases the outcome of this sequence number."""
        with self._lock:
            self._in_use.discard(serial)


class _Name:
    """Replaces the session for one named command."""

    def __init__(self, began: int, cluster: str) -> None:
        self.id, self.cluster = 1 << 63 | secrets.randbits(63), cluster
        self._began = began

    def begin(self) -> tuple[int, int]:
        """Returns the second half of the name, and the index of an already applied Raft log entry."""
        return 1 << 63 | secrets.randbits(63), self._began

    def end(self, serial: int) -> None:
        """Does nothing: replicas expire names automatically."""


class Service:
    """Retries on the replicas until one answers or the deadline passes."""

    def __init__(self, node: Node, name: str) -> None:
        self.node, self.name = node, name
        self._session: Future[_Session] | None = None
        self._has_written = False
        self._lock = threading.Lock()

    async def query(
        self, query: bytes, deadline: float, *, how: str = "query", cluster: str | None = None
    ) -> Answer:
        """Runs a query. ``cluster`` is the cluster that its revisions, offsets and ids belong to."""
        try:
            reply = await self._ask(how, query, deadline, cluster)
        except Error as error:
            error.known("none")
            raise
        return Answer(Fields(reply.data), reply.cluster)

    async def command(self, command: bytes, deadline: float, *, cluster: str | None = None) -> Answer:
        """Runs a command, which is applied once regardless of retries."""
        while True:
            session = await self._first(deadline, cluster) or await self._open(deadline, cluster)
            serial, lowest = session.begin()
            level = b"" if self.node.copies is None else b"\x13" + number(self.node.copies, 1)
            head = level + b"\x01" + number(session.id) + number(serial) + number(lowest)
            try:
                reply = await self._ask("command", head + command, deadline, session.cluster)
            except Error as error:
                if error.code != "OTHER_CLUSTER" or error.effect != "none" or cluster:
                    raise
                self._forget(session)
                continue
            finally:
                session.end(serial)
            if reply.data[:1] == b"\0":
                return Answer(Fields(reply.data[9:], "applied"), reply.cluster)
            code = _OUTCOMES.get(reply.data[1] if len(reply.data) > 1 else 0, "INVALID_PAYLOAD")
            if code == "SESSION_EXPIRED":
                self._forget(session)
                if not reply.in_doubt:
                    continue  # The command was not applied: resend it in a new session.
            elif code == "SESSION_FULL" and time.monotonic() < deadline:
                await self.node._runtime.signal().wait(_PAUSES[0])
                continue  # Other calls in this session have large results pending.
            raise error_of(code, effect="unknown" if reply.in_doubt else "none")

    async def require_level(self, level: int, deadline: float) -> None:
        """Waits until the members have agreed on a feature level, which takes a new cluster a moment."""
        until = min(deadline, time.monotonic() + _AGREEMENT)
        while self.level() < level:
            if time.monotonic() >= until:
                raise error_of("OUTDATED", OUTDATED)
            await self.node._runtime.signal().wait(_PAUSES[0])

    def level(self) -> int:
        """Returns the agreed feature level, or 0 if it is not known."""
        replica, label = self._choose(None, False), f"_{self.name}.cluster"
        if not replica:
            return 0
        fellows = [peer for peer in self.node.peers() if peer.labels.get(label) == replica.labels[label]]
        return max(self._number("_agreed", peer) for peer in fellows or [replica])

    def end_session(self) -> None:
        """Closes the session on the replicas, without waiting for a reply."""
        session = self._session
        if session and session.done() and not session.exception():
            replica = self._choose(None, False)
            if replica:
                end = b"\x03" + number(session.result().id)
                deadline = time.monotonic() + _ATTEMPT
                call = Call(replica, f"_{self.name}.command", end, True, deadline, lambda _: None, tick=True)
                self.node._send(call)

    # Sessions

    async def _first(self, deadline: float, cluster: str | None) -> _Name | None:
        """Returns a name for the first command, if the feature level supports named commands."""
        with self._lock:
            if self._has_written or self._session:
                return None
            self._has_written = True
        while not (replica := self._choose(cluster, False)):
            if time.monotonic() >= deadline:
                return None
            await self.node._runtime.signal().wait(_PAUSES[0])
        home = replica.labels[f"_{self.name}.cluster"]
        fellows = [peer for peer in self.node.peers() if peer.labels.get(f"_{self.name}.cluster") == home]
        if max(self._number("_agreed", peer) for peer in fellows or [replica]) < _NAMES_LEVEL:
            return None
        return _Name(max(self._number("_applied", peer) for peer in fellows or [replica]), home)

    def _number(self, label: str, peer: Peer) -> int:
        """Returns this Raft group's number from a label such as ``kv:2 log0:3``."""
        pairs = (pair.partition(":") for pair in peer.labels.get(label, "").split())
        return next((int(text) for name, _, text in pairs if name == self.name and text.isdecimal()), 0)

    async def _open(self, deadline: float, cluster: str | None) -> _Session:
        """Returns the shared session, which the first caller opens."""
        while True:
            with self._lock:
                opening = self._session
                mine = opening is None
                if opening is None:
                    opening = self._session = Future()
            if mine:
                try:
                    reply = await self._ask("command", b"\x02" + number(_IDLE_MS), deadline, None)
                    if reply.data[:1] != b"\0":
                        raise error_of("INVALID_PAYLOAD", "no session was opened")
                    opening.set_result(_Session(int.from_bytes(reply.data[1:9], "little"), reply.cluster))
                except BaseException as error:
                    self._session = None
                    opening.set_exception(error_of("NO_QUORUM", "no session could be opened"))
                    if isinstance(error, Error):
                        error.known("none")  # The command itself was not sent.
                    raise
            try:
                session = await self.node._runtime.wait(opening)
            except Error:
                if time.monotonic() < deadline:
                    continue
                raise
            if cluster and session.cluster != cluster:
                raise error_of(
                    "OTHER_CLUSTER", "the revision, lease or offset belongs to a different cluster"
                )
            return session

    def _forget(self, session: _Session | _Name) -> None:
        with self._lock:
            current = self._session
            if current and current.done() and not current.exception() and current.result() is session:
                self._session = None

    # Attempts

    async def _ask(self, how: str, payload: bytes, deadline: float, cluster: str | None) -> _Reply:
        in_doubt, problem, pause = False, None, _PAUSES[0]
        while True:
            replica = self._choose(cluster, in_doubt)
            left = deadline - time.monotonic()
            if left <= 0:
                raise await self._out_of_time(problem, in_doubt)
            if replica:
                # A long poll is answered at its deadline, so allow extra time for the reply.
                grace = _ATTEMPT if how == "query.wait" else 0.0
                until = deadline + grace if grace else min(deadline, time.monotonic() + _ATTEMPT)
                try:
                    subject = f"_{self.name}.{how}"
                    data, _ = await self.node._ask(replica, subject, payload, True, until, grace=grace)
                    if len(data) < 17:
                        raise error_of("INVALID_PAYLOAD", "the reply is too short", effect="unknown")
                    return _Reply(data[17:], replica.labels[f"_{self.name}.cluster"], in_doubt)
                except Error as error:
                    in_doubt = in_doubt or error.effect != "none"
                    if error.code in _ELSEWHERE:
                        self.node._avoid(replica, _AVOIDED)
                    elif not error.retry:
                        if in_doubt:
                            error.known("unknown")
                        raise
                    problem = error
            left = deadline - time.monotonic()
            await self.node._runtime.signal().wait(max(0, min(left, pause * random.uniform(0.5, 1))))
            pause = min(_PAUSES[1], pause * 2)

    async def _out_of_time(self, problem: Error | None, in_doubt: bool) -> Error:
        effect: Effect = "unknown" if in_doubt else "none"
        if problem is None and not any(f"_{self.name}.raft" in peer.labels for peer in self.node.peers()):
            why = await self.node._look(lambda mesh: mesh.problems())
            text = f"no peer runs a replica of {self.name}" + (f" ({why})" if why else "")
            return error_of("NODE_NOT_FOUND", text, effect=effect)
        if problem is None or problem.code in ("REQUEST_TIMEOUT", "PEER_LOST"):
            last = f"; last error: {problem.args[0]}" if problem else ""
            return error_of("REQUEST_TIMEOUT", f"no member replied before the deadline{last}", effect=effect)
        return problem.known("applied" if problem.code == "NOT_ON_ALL" else effect)

    def _choose(self, cluster: str | None, in_doubt: bool) -> Peer | None:
        """Picks the leader if it is known, otherwise any replica. Prefers responsive replicas."""
        peers = self.node.peers()
        label = f"_{self.name}.cluster"
        former = {id for peer in peers for id in peer.labels.get(f"_{self.name}.former", "").split()}
        begun = [peer for peer in peers if label in peer.labels and peer.labels[label] not in former]
        fit = [peer for peer in begun if cluster in (None, peer.labels[label])]
        if begun and not fit:
            effect: Effect = "unknown" if in_doubt else "none"
            text = "the session, revision, lease or offset belongs to a different cluster"
            raise error_of("OTHER_CLUSTER", text, effect=effect)
        fit = [peer for peer in fit if not self.node._avoids(peer)] or fit
        leaders = [peer for peer in fit if peer.labels.get(f"_{self.name}.role") == "leader"]
        return random.choice(leaders or fit) if fit else None
