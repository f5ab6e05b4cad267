"""What went wrong, whether it may have taken effect, and what to do next.

Every failure is an :class:`Error`. Its `effect` is what matters to a program that may repeat
something: ``"none"`` (nothing was done), ``"unknown"`` (it may have been done, or may still be), or
``"applied"`` (it was done, and something after it failed).

>>> import zmesh
>>> error = zmesh.error_of("NO_HANDLER", "no handler for math.sum")
>>> error.code, error.effect, error.retry
('NO_HANDLER', 'none', False)
>>> print(error)
no handler for math.sum (NO_HANDLER, nothing was done): register a handler there, or correct the subject
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

Effect = Literal["none", "unknown", "applied"]


class Error(Exception):
    """A failure of zmesh, with everything that a program needs to go on.

    Catch a subclass where one kind of failure matters, such as :class:`Conflict`, and this class for
    all of them.
    """

    code: str
    """Its name in the protocol, such as ``"NO_QUORUM"``; of a handler's own code such as ``"0x8001"``."""
    effect: Effect
    """Whether the operation may have taken effect."""
    retry: bool
    """Whether the same operation may succeed later. With an unknown effect it may then be done twice."""
    next_step: str
    """What to do about it, for people."""
    detail: int
    """The number that goes with some codes, such as the first revision that is kept; otherwise 0."""

    def __init__(
        self, message: str, *, code: str, effect: Effect, retry: bool, next_step: str, detail: int = 0
    ) -> None:
        super().__init__(message)
        self.code, self.effect, self.retry = code, effect, retry
        self.next_step, self.detail = next_step, detail

    def __str__(self) -> str:
        known = {"none": "nothing was done", "unknown": "it may have been done", "applied": "it was done"}
        return f"{self.args[0]} ({self.code}, {known[self.effect]}): {self.next_step}"

    def known(self, effect: Effect) -> Error:
        """This error, where more is known about its effect than its code tells."""
        if effect != self.effect:
            self.effect = effect
            self.next_step = {"none": _LATER, "unknown": _LOOK}.get(effect, self.next_step)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (type(self), self.args, self.__dict__)


def _restored(kind: type[Error], args: tuple[Any, ...], state: dict[str, Any]) -> Error:
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    return error


class DeadlineExceeded(Error, TimeoutError):
    """The time was up before there was an answer. Also a `TimeoutError`."""


class Unreachable(Error, ConnectionError):
    """Nobody who could answer is connected. Also a `ConnectionError`."""


class Conflict(Error):
    """Somebody else was first: a condition did not hold, or another offset was expected."""


class LockLost(Error):
    """The lock or the lease is gone, so nothing is written in its name any more."""


class Gone(Error):
    """What was asked for is not kept any more, or belongs to a former topic or cluster."""


class HandlerError(Exception):
    """Raise this in a handler to answer a request with a code of your own.

    ``code`` is from ``0x8000`` to ``0xffff``, the codes that the protocol leaves to applications. The
    caller gets an :class:`Error` with this number as its `detail`.

    >>> raise HandlerError(0x8001, "no such account")
    Traceback (most recent call last):
    zmesh.errors.HandlerError: no such account
    """

    def __init__(self, code: int, message: str) -> None:
        if not 0x8000 <= code <= 0xFFFF:
            raise ValueError(f"code {code:#x} is not from 0x8000 to 0xffff")
        super().__init__(message)
        self.code = code

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self.args[0])


class _Code(NamedTuple):
    number: int
    effect: Effect
    retry: bool
    next_step: str
    kind: type[Error] = Error


_LOOK = "look whether it was done before you do it again"
_LATER = "try again later"
_CORRECT = "correct the call"

CODES: dict[str, _Code] = {
    "NO_HANDLER": _Code(1, "none", False, "register a handler there, or correct the subject"),
    "HANDLER_ERROR": _Code(2, "unknown", False, "look into the log of the node that handled it"),
    "EXPIRED": _Code(3, "none", True, "allow more time", DeadlineExceeded),
    "BUSY": _Code(4, "none", True, _LATER),
    "PAYLOAD_TOO_LARGE": _Code(5, "none", False, "send less at once"),
    "INVALID_PAYLOAD": _Code(6, "none", False, _CORRECT),
    "INVALID_ENVELOPE": _Code(7, "none", False, "update the client, or report this"),
    "INVALID_SUBJECT": _Code(8, "none", False, "use words joined by dots, the first without '_' in front"),
    "SHUTTING_DOWN": _Code(9, "none", True, "ask another node, or this one after its restart"),
    "REFUSED": _Code(10, "none", False, "give the key a role that allows it"),
    "NODE_NOT_FOUND": _Code(
        11, "none", True, "check the name and the addresses, and that it runs", Unreachable
    ),
    "NO_NODES_MATCH_FILTER": _Code(
        12, "none", True, "check the labels, and that such a node runs", Unreachable
    ),
    "REQUEST_TIMEOUT": _Code(13, "unknown", True, _LOOK, DeadlineExceeded),
    "PEER_LOST": _Code(14, "unknown", True, _LOOK, Unreachable),
    "WOULD_BLOCK": _Code(15, "none", True, "send more slowly"),
    "INVALID_ADDRESS": _Code(16, "none", False, "write it as tcp://HOST:PORT"),
    "BIND_FAILED": _Code(17, "none", False, "choose another port, or stop who uses it"),
    "ALREADY_BOUND": _Code(18, "none", False, _CORRECT),
    "PROTOCOL_NOT_READY": _Code(19, "none", True, "try again"),
    "DUPLICATE_CONNECTION": _Code(20, "none", False, _CORRECT),
    "NOT_LEADER": _Code(32, "none", True, _LATER),
    "NO_QUORUM": _Code(33, "none", True, "see with `zmesh cluster status` whether most members run"),
    "QUORUM_FAILED": _Code(34, "unknown", True, _LOOK),
    "NO_SPACE": _Code(35, "none", True, "make room on the disks of the members"),
    "IO_ERROR": _Code(36, "unknown", False, "look into the log of that member"),
    "CORRUPT": _Code(37, "none", False, "run `zmesh repair` for that member"),
    "NOT_FOUND": _Code(38, "none", False, "check the name"),
    "NO_REPLICA": _Code(39, "none", False, "connect to members of a cluster"),
    "PROPOSALS_FULL": _Code(40, "none", True, _LATER),
    "SESSION_EXPIRED": _Code(41, "unknown", False, _LOOK),
    "SERIAL_MISMATCH": _Code(42, "none", False, "report this: a client numbered two commands alike"),
    "STALE_SERIAL": _Code(43, "unknown", False, _LOOK),
    "SESSION_FULL": _Code(44, "none", True, _LATER),
    "INSUFFICIENT_ISR": _Code(45, "none", True, "wait until more members are in sync"),
    "NOT_ON_ALL": _Code(46, "unknown", True, "it is committed: wait until more members are in sync"),
    "DIRECTORY_UNKNOWN": _Code(47, "none", False, "see `zmesh member list`"),
    "CAS_FAILED": _Code(48, "none", False, "read again, and decide anew", Conflict),
    "FENCED": _Code(49, "none", False, "stop what the lock protects, and take it again", LockLost),
    "COMPACTED": _Code(50, "none", False, "read what there is now, and go on from there", Gone),
    "QUOTA_EXCEEDED": _Code(51, "none", False, "clear keys, or raise the limit"),
    "LEASE_NOT_FOUND": _Code(52, "none", False, "take another lease", LockLost),
    "LOCK_LOST": _Code(53, "none", False, "stop what the lock protects, and take it again", LockLost),
    "NOT_A_NUMBER": _Code(54, "none", False, "set the key to a decimal number of 64 bits"),
    "BEHIND": _Code(55, "none", True, _LATER),
    "TOPIC_UNKNOWN": _Code(56, "none", False, "create the topic, or correct its name"),
    "TOPIC_EXISTS": _Code(57, "none", False, "use `configure` to change its options", Conflict),
    "OFFSET_MISMATCH": _Code(58, "none", False, "read what was appended, and decide anew", Conflict),
    "OFFSET_TOO_OLD": _Code(59, "none", False, "go on from the first offset that is kept", Gone),
    "TOO_SLOW": _Code(60, "none", False, "go on from a later offset", Gone),
    "CURSOR_MISMATCH": _Code(61, "none", False, "read the cursor again", Conflict),
    "LOG_LIMIT": _Code(62, "none", True, "delete topics, cursors or groups"),
    "LOG_BEHIND": _Code(63, "none", True, _LATER),
    "CHANGE_PENDING": _Code(64, "none", True, _LATER),
    "MEMBER_EXISTS": _Code(65, "none", False, "see `zmesh member list`"),
    "MEMBER_LAGS": _Code(66, "none", True, _LATER),
    "MEMBER_UNKNOWN": _Code(67, "none", True, "see `zmesh member list`"),
    "NOT_VOTER": _Code(68, "none", False, "promote the member first"),
    "QUORUM_AT_RISK": _Code(69, "none", True, "start the other members first"),
    "TOPIC_REMADE": _Code(70, "none", False, "begin anew with the topic that there is", Gone),
    "GROUP_NOT_FOUND": _Code(72, "none", False, "join the group, which makes it"),
    "GROUP_DIFFERS": _Code(73, "none", False, "use the options that the group has", Conflict),
    "GROUP_LIMIT": _Code(74, "none", True, "delete groups, or let members leave"),
    "NOT_IN_GROUP": _Code(75, "none", False, "join again", LockLost),
    "STALE_DELIVERY": _Code(76, "none", False, "leave the record to the member that has it", LockLost),
    "GROUP_FULL": _Code(77, "none", True, "settle what is pending"),
    "NOT_FORMED": _Code(80, "none", True, "start the other members"),
    "OTHER_CLUSTER": _Code(81, "none", False, "begin anew with what the present cluster has", Gone),
}
"""The codes of the protocol, as docs/internals/wire.md lists them."""

_NAMES = {code.number: name for name, code in CODES.items()}


def number_of(code: str) -> int:
    """The number of a code of the protocol."""
    return CODES[code].number


def error_of(
    code: int | str,
    message: str = "",
    *,
    effect: Effect | None = None,
    next_step: str = "",
    detail: int = 0,
) -> Error:
    """The exception for a code of the protocol, a number or a name.

    ``effect`` and ``next_step`` are given where more is known than the code tells.
    """
    name = _NAMES.get(code, "") if isinstance(code, int) else code
    if name:
        known = CODES[name]
    elif int(code) >= 0x8000:
        detail = int(code)
        name = f"{detail:#x}"
        known = _Code(int(code), "unknown", False, "see what the handler means by this code")
    else:
        name = str(code)
        known = _Code(int(code), "unknown", False, "update the client, which does not know this code")
    text = message or name.replace("_", " ").lower()
    error = known.kind(
        text, code=name, effect=known.effect, retry=known.retry, next_step=known.next_step, detail=detail
    )
    error.known(effect or known.effect)
    error.next_step = next_step or error.next_step
    return error
