"""Errors: what failed, whether it may have taken effect, and what to do next.

Every failure is an :class:`Error`. Check its `effect` before retrying: ``"none"`` (the operation did not take
effect), ``"unknown"`` (it may have taken effect, or still may), or ``"applied"`` (it took effect, and a later
step failed).

>>> try:
...     node.request("adder", "math.product", [2, 3])
... except zmesh.Error as error:
...     print(error.code, error.effect, error.retry)
NO_HANDLER none False
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple, TypeVar

Effect = Literal["none", "unknown", "applied"]
_E = TypeVar("_E", bound=Exception)


class Error(Exception):
    """The base class of zmesh errors, with the information needed to handle them.

    Catch a subclass such as :class:`Conflict` for one kind of failure, or this class for all of them.
    """

    code: str
    """The protocol error code, such as ``"NO_QUORUM"``, or an application code such as ``"0x8001"``."""
    effect: Effect
    """Whether the operation may have taken effect."""
    retry: bool
    """Whether the same operation may succeed later. If the effect is unknown, a retry may apply it twice."""
    next_step: str
    """A human-readable suggestion for what to do next."""
    detail: int
    """A code-specific number, such as the oldest available revision; otherwise 0."""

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
        """Overrides the effect implied by the code, and returns this error."""
        if effect != self.effect:
            self.effect = effect
            self.next_step = {"none": _LATER, "unknown": _LOOK}.get(effect, self.next_step)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (type(self), self.args, self.__dict__)


def _restored(kind: type[_E], args: tuple[Any, ...], state: dict[str, Any]) -> _E:
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    return error


class DeadlineExceeded(Error, TimeoutError):
    """The deadline passed before a reply arrived. Also a `TimeoutError`."""


class Unreachable(Error, ConnectionError):
    """No node that could answer is connected. Also a `ConnectionError`."""


class Conflict(Error):
    """A condition did not hold or an offset did not match, usually because of a concurrent write."""


class LockLost(Error):
    """The lock or lease was lost, so writes that depend on it are refused."""


class Gone(Error):
    """The requested data is no longer retained, or belongs to a previous topic or cluster."""


class HandlerError(Exception):
    """Raise this in a handler to fail a request with an application error code.

    ``code`` must be in the range ``0x8000`` to ``0xffff``, which the protocol reserves for applications. The
    caller receives an :class:`Error` with this number as its `detail`.

    >>> raise HandlerError(0x8001, "no such account")
    Traceback (most recent call last):
    zmesh.errors.HandlerError: no such account
    """

    def __init__(self, code: int, message: str) -> None:
        if not 0x8000 <= code <= 0xFFFF:
            raise ValueError(f"code {code:#x} is not in the range 0x8000 to 0xffff")
        super().__init__(message)
        self.code = code

    @classmethod
    def refused(cls, message: str) -> HandlerError:
        """Refuses a request for which the handler has changed nothing. The caller gets ``REFUSED``.

        >>> raise HandlerError.refused("only billing may refund")
        Traceback (most recent call last):
        zmesh.errors.HandlerError: only billing may refund
        """
        return _restored(cls, (message,), {"code": _number_of("REFUSED")})

    @classmethod
    def declined(cls, message: str) -> HandlerError:
        """Leaves a call, for which the handler has changed nothing, to another node that serves the subject.

        If every node declines, the caller gets ``NO_HANDLER``.

        >>> raise HandlerError.declined("another shard has this account")
        Traceback (most recent call last):
        zmesh.errors.HandlerError: another shard has this account
        """
        return _restored(cls, (message,), {"code": _number_of("NO_HANDLER")})

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (type(self), self.args, self.__dict__)


class _Code(NamedTuple):
    number: int
    effect: Effect
    retry: bool
    next_step: str
    kind: type[Error] = Error


_LOOK = "check whether it took effect before retrying"
_LATER = "try again later"
_CORRECT = "correct the call"

CODES: dict[str, _Code] = {
    "NO_HANDLER": _Code(1, "none", False, "register a handler there, or correct the subject"),
    "HANDLER_ERROR": _Code(2, "unknown", False, "check the log output of the node that handled it"),
    "EXPIRED": _Code(3, "none", True, "increase the timeout", DeadlineExceeded),
    "BUSY": _Code(4, "none", True, _LATER),
    "PAYLOAD_TOO_LARGE": _Code(5, "none", False, "send a smaller payload"),
    "INVALID_PAYLOAD": _Code(6, "none", False, _CORRECT),
    "INVALID_ENVELOPE": _Code(7, "none", False, "update the client, or report this"),
    "INVALID_SUBJECT": _Code(8, "none", False, "use dot-separated words, without a leading '_'"),
    "SHUTTING_DOWN": _Code(9, "none", True, "try another node, or retry after this one restarts"),
    "REFUSED": _Code(
        10,
        "none",
        False,
        "correct the call, or ask an administrator for the access rule or role that it needs",
    ),
    "NODE_NOT_FOUND": _Code(
        11, "none", True, "check the node id and addresses, and that the node is running", Unreachable
    ),
    "NO_NODES_MATCH_FILTER": _Code(
        12, "none", True, "check the labels, and that a matching node is running", Unreachable
    ),
    "REQUEST_TIMEOUT": _Code(13, "unknown", True, _LOOK, DeadlineExceeded),
    "PEER_LOST": _Code(14, "unknown", True, _LOOK, Unreachable),
    "WOULD_BLOCK": _Code(15, "none", True, "send more slowly"),
    "INVALID_ADDRESS": _Code(16, "none", False, "use the form tcp://HOST:PORT"),
    "BIND_FAILED": _Code(17, "none", False, "choose another port, or stop the process that uses it"),
    "ALREADY_BOUND": _Code(18, "none", False, _CORRECT),
    "PROTOCOL_NOT_READY": _Code(19, "none", True, "try again"),
    "DUPLICATE_CONNECTION": _Code(20, "none", False, _CORRECT),
    "NOT_LEADER": _Code(32, "none", True, _LATER),
    "NO_QUORUM": _Code(33, "none", True, "check with `zmesh cluster status` that a majority is up"),
    "QUORUM_FAILED": _Code(34, "unknown", True, _LOOK),
    "NO_SPACE": _Code(35, "none", True, "free disk space on the members"),
    "IO_ERROR": _Code(36, "unknown", False, "check the log output of that member"),
    "CORRUPT": _Code(37, "none", False, "run `zmesh repair` for that member"),
    "NOT_FOUND": _Code(38, "none", False, "check the name"),
    "NO_REPLICA": _Code(39, "none", False, "connect to a cluster member"),
    "PROPOSALS_FULL": _Code(40, "none", True, _LATER),
    "SESSION_EXPIRED": _Code(41, "unknown", False, _LOOK),
    "SERIAL_MISMATCH": _Code(42, "none", False, "use a new idempotency key for other content"),
    "STALE_SERIAL": _Code(43, "unknown", False, _LOOK),
    "SESSION_FULL": _Code(44, "none", True, _LATER),
    "INSUFFICIENT_ISR": _Code(45, "none", True, "wait until more members are in sync"),
    "NOT_ON_ALL": _Code(46, "unknown", True, "it is committed: wait until more members are in sync"),
    "DIRECTORY_UNKNOWN": _Code(47, "none", False, "see `zmesh member list`"),
    "CAS_FAILED": _Code(48, "none", False, "read the current value, then decide whether to retry", Conflict),
    "FENCED": _Code(49, "none", False, "stop the protected work, and acquire the lock again", LockLost),
    "COMPACTED": _Code(50, "none", False, "read the current state, and resume from its revision", Gone),
    "QUOTA_EXCEEDED": _Code(51, "none", False, "delete what uses the memory, or raise the limit"),
    "LEASE_NOT_FOUND": _Code(52, "none", False, "create a new lease", LockLost),
    "LOCK_LOST": _Code(53, "none", False, "stop the protected work, and acquire the lock again", LockLost),
    "NOT_A_NUMBER": _Code(54, "none", False, "set the key to a 64-bit decimal integer"),
    "BEHIND": _Code(55, "none", True, _LATER),
    "TOPIC_UNKNOWN": _Code(56, "none", False, "create the topic, or correct its name"),
    "TOPIC_EXISTS": _Code(57, "none", False, "use `configure` to change its options", Conflict),
    "OFFSET_MISMATCH": _Code(
        58, "none", False, "read the new records, then decide whether to retry", Conflict
    ),
    "OFFSET_TOO_OLD": _Code(59, "none", False, "resume from the oldest retained offset", Gone),
    "TOO_SLOW": _Code(60, "none", False, "resume from a later offset", Gone),
    "CURSOR_MISMATCH": _Code(61, "none", False, "read the cursor again", Conflict),
    "LOG_LIMIT": _Code(62, "none", True, "delete topics, cursors or consumer groups"),
    "LOG_BEHIND": _Code(63, "none", True, _LATER),
    "CHANGE_PENDING": _Code(64, "none", True, _LATER),
    "MEMBER_EXISTS": _Code(65, "none", False, "see `zmesh member list`"),
    "MEMBER_LAGS": _Code(66, "none", True, _LATER),
    "MEMBER_UNKNOWN": _Code(67, "none", True, "see `zmesh member list`"),
    "NOT_VOTER": _Code(68, "none", False, "promote the member first"),
    "QUORUM_AT_RISK": _Code(69, "none", True, "start the other members first"),
    "TOPIC_REMADE": _Code(70, "none", False, "start over with the recreated topic", Gone),
    "GROUP_NOT_FOUND": _Code(72, "none", False, "join the consumer group, which creates it"),
    "GROUP_DIFFERS": _Code(73, "none", False, "use the consumer group's existing options", Conflict),
    "GROUP_LIMIT": _Code(74, "none", True, "delete consumer groups, or remove consumers"),
    "NOT_IN_GROUP": _Code(75, "none", False, "join again", LockLost),
    "STALE_DELIVERY": _Code(76, "none", False, "leave the record to the consumer that now has it", LockLost),
    "GROUP_FULL": _Code(77, "none", True, "settle the pending records"),
    "NOT_FORMED": _Code(80, "none", True, "start the other members"),
    "OTHER_CLUSTER": _Code(81, "none", False, "start over from the state of the current cluster", Gone),
    "WRONG_TYPE": _Code(82, "none", False, "read it with a Redis client; `describe` returns its type"),
    "OUTDATED": _Code(83, "none", False, "upgrade or start that member; see `zmesh status --all`"),
    "NOT_RELAYED": _Code(88, "unknown", False, "it is committed: see `node.outbox.backlogs()`"),
    "ALREADY_APPLIED": _Code(89, "unknown", False, "do not repeat it; read the result instead"),
}
"""The protocol's error codes, as listed in docs/internals/wire.md."""

_NAMES = {code.number: name for name, code in CODES.items()}


def _number_of(code: str) -> int:
    """Returns the number of a protocol error code."""
    return CODES[code].number


def _error_of(
    code: int | str,
    message: str = "",
    *,
    effect: Effect | None = None,
    next_step: str = "",
    detail: int = 0,
) -> Error:
    """Creates the exception for a protocol error code, given by number or name.

    ``effect`` and ``next_step`` override the defaults of the code.
    """
    name = _NAMES.get(code, "") if isinstance(code, int) else code
    if name:
        known = CODES[name]
    elif int(code) >= 0x8000:
        detail = int(code)
        name = f"{detail:#x}"
        known = _Code(int(code), "unknown", False, "look up this code in the handler's documentation")
    else:
        name = str(code)
        known = _Code(int(code), "unknown", False, "update the client, which does not recognize this code")
    text = message or name.replace("_", " ").lower()
    error = known.kind(
        text, code=name, effect=known.effect, retry=known.retry, next_step=known.next_step, detail=detail
    )
    error.known(effect or known.effect)
    error.next_step = next_step or error.next_step
    return error


def _raised(code: int, message: str, effect: Effect, retry: bool, next_step: str, detail: int) -> Error:
    """Creates the exception for an error of the extension module."""
    error = _error_of(code, message, effect=effect, next_step=next_step, detail=detail)
    error.retry = retry
    return error
