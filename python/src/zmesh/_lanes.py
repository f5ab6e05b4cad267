"""The handlers of a worker: which queue each serves, and what it is called with."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field
from typing import Callable, TypeVar, Union

from . import _native
from ._annotations import payload_annotation, signature_of
from ._group import Backoff
from ._hints import bare
from ._job_values import job_reader
from ._records import Record
from ._time import Duration, seconds
from .errors import Error

H = TypeVar("H", bound=Callable[..., object])
Errors = Union[type[BaseException], tuple[type[BaseException], ...]]

_ATTRIBUTE = "__zmesh_handles__"
_JOB_HEADERS = {"zmesh-result", "zmesh-periodic"}
"""The record of a job from `enqueue` or `periodic` has one of these."""


@dataclass(frozen=True)
class Rate:
    """The most attempts that start in any period; see :func:`zmesh.handler`.

    >>> zmesh.Rate(100, per=60).jobs
    100
    """

    jobs: int
    per: Duration = 1.0
    """The length of the period, from a millisecond to a day."""

    def __post_init__(self) -> None:
        _check_count("the jobs of a rate", self.jobs)
        if not 0.001 <= seconds(self.per) <= 86_400:
            raise ValueError(f"the period of a rate must be from a millisecond to a day, not {self.per!r}")


@dataclass(frozen=True)
class Policy:
    """What a worker sets for all workers of its queue."""

    tries: int | None = None
    backoff: Backoff | None = None
    rate: Rate | None = None
    key_rate: Rate | None = None
    key_concurrency: int | None = None
    has_hook: bool = False

    def __post_init__(self) -> None:
        for name, count in (("`tries`", self.tries), ("`key_concurrency`", self.key_concurrency)):
            if count is not None:
                _check_count(name, count)
        for name, kind in (("backoff", Backoff), ("rate", Rate), ("key_rate", Rate)):
            if not isinstance(value := getattr(self, name), (kind, type(None))):
                raise TypeError(f"`{name}` must be a zmesh.{kind.__name__}, not {value!r}")


def _check_count(name: str, count: object) -> None:
    if not (isinstance(count, int) and count >= 1):
        raise ValueError(f"{name} must be a whole number from 1, not {count!r}")


@dataclass
class Lane:
    """A handler with its topic."""

    handler: Callable[..., object]
    topic: str
    group: str | None
    time_limit: Duration | None
    priority: int = 0
    fatal: Errors = ()
    policy: Policy = field(default_factory=Policy)
    on_dead: Callable[..., object] | None = None
    is_queue: bool = True
    _payload: _Payload | None = field(init=False)

    def __post_init__(self) -> None:
        if self.time_limit is not None and not seconds(self.time_limit) > 0:
            raise ValueError(f"a time limit must be above 0, not {self.time_limit}")
        self._payload = _Payload.of(self.handler)
        # A job's sender has passed its payload on purpose, but every record of a topic has a value.
        if self._payload and self._payload.is_ambiguous and not self.is_queue:
            raise TypeError(
                f"the second parameter of {self.handler!r} would get the value of each record: annotate "
                "it with that type, or make it keyword-only"
            )

    def hooks(self) -> list[Lane]:
        """Returns the lane that runs its hook, if it has one."""
        if not self.on_dead:
            return []
        queue = _native.hook_queue(self.topic, self.group)
        return [Lane(self.on_dead, queue, None, self.time_limit, self.priority)]

    def arguments(self, record: Record) -> list[object]:
        """Returns what follows the job in the call of the handler."""
        if not self._payload or (self._payload.is_hidden and not self.is_queue and not _is_job(record)):
            return []
        return self._payload.arguments(record)


def handler(
    *queues: str,
    time_limit: Duration | None = None,
    tries: int | None = None,
    backoff: Backoff | None = None,
    fatal: Errors = (),
    on_dead: Callable[..., object] | None = None,
    rate: Rate | None = None,
    key_rate: Rate | None = None,
    key_concurrency: int | None = None,
    priority: int = 0,
    group: str | None = None,
) -> Callable[[H], H]:
    """Marks a function as the handler of queues, for `zmesh-worker` or :meth:`Node.worker`.

    It is called with the :class:`Delivery` and, if it has a second parameter, with the payload as the
    annotated type. What it returns is the job's result. It stays a plain function, which a test can call.

    :param queues: the names of the queues
    :param time_limit: end the handler after this many seconds, which fails its attempt
    :param tries: how many attempts a job gets, 100 by default. The cluster keeps this for all workers
        of the queue, until one starts with another number
    :param backoff: like ``tries``, for the delays between attempts: by default from 1 s to 3 minutes
    :param fatal: the exceptions after which the job is dead immediately, because a retry cannot help
    :param on_dead: a function that is called like a handler for each job that dies, also in a crash.
        :attr:`Delivery.dead` has the id and the error. It serves the queue ``QUEUE.dead``, and is retried
    :param rate: how many attempts start in any period, in all workers together. A job that waits for a
        limit keeps its attempts. The limits and the hook are those of the worker that has started last
    :param key_rate: like ``rate``, for each ``key`` of :meth:`Queue.enqueue`. The keys then take turns
    :param key_concurrency: like ``key_rate``, for the number of jobs of one key that run at a time
    :param priority: a worker starts a job only while no queue of a higher priority has any waiting.
        Queues of the same priority take turns
    :param group: the consumer group, if it is not ``workers``. Each consumer group runs all jobs

    >>> @zmesh.handler("mails", time_limit=60)
    ... def send(job: zmesh.Delivery, address: str) -> None:
    ...     print("writing to", address)
    """
    if not queues or not all(isinstance(it, str) for it in queues):
        raise TypeError('name the queue: `@zmesh.handler("mails")`')
    if not (on_dead is None or callable(on_dead)):
        raise TypeError(f"`on_dead` must be a function, not {on_dead!r}")
    policy = Policy(tries, backoff, rate, key_rate, key_concurrency, on_dead is not None)
    kinds = fatal if isinstance(fatal, tuple) else (fatal,)
    if not all(isinstance(it, type) and issubclass(it, BaseException) for it in kinds):
        raise TypeError(f"`fatal` must be a class of exceptions or a tuple of those, not {fatal!r}")

    def mark(function: H) -> H:
        if on_dead and inspect.iscoroutinefunction(on_dead) != inspect.iscoroutinefunction(function):
            raise TypeError("a handler and its `on_dead` must both be `async`, or neither")
        marks = [(queue, group, time_limit, priority, fatal, policy, on_dead) for queue in queues]
        setattr(function, _ATTRIBUTE, [*marks, *getattr(function, _ATTRIBUTE, [])])
        return function

    return mark


def is_handler(value: object) -> bool:
    """Whether it is marked by `handler`. The globals of a module may be proxies, which must not be asked."""
    return isinstance(inspect.getattr_static(value, _ATTRIBUTE, None), list)


def lanes_of(function: Callable[..., object]) -> list[Lane]:
    """Returns a lane for each queue of a function that is marked by `handler`."""
    if not hasattr(function, _ATTRIBUTE):
        raise TypeError(f'{function!r} has no queue: decorate it with `@zmesh.handler("QUEUE")`')
    return [Lane(function, *mark) for mark in getattr(function, _ATTRIBUTE)]


class _Payload:
    """The second parameter of a handler."""

    def __init__(self, function: Callable[..., object], is_optional: bool) -> None:
        self._annotation = payload_annotation(function)
        self._read = job_reader(self._annotation)
        self._is_optional = is_optional
        *_, parameter = list(signature_of(function).parameters.values())[:2]
        is_unknown = is_optional and parameter.annotation is parameter.empty
        self.is_hidden = is_unknown and parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        """Whether it is the `*args` of a decorator without `functools.wraps`."""
        self.is_ambiguous = is_unknown and not self.is_hidden
        """Whether it may be a dependency or a flag instead, as in `lambda job, db=db`."""

    @classmethod
    def of(cls, function: Callable[..., object]) -> _Payload | None:
        """Returns None for a handler that takes only the job."""
        try:
            signature = signature_of(function)
        except ValueError:  # A built-in function may have none.
            return None
        takes_job_alone = _binds(signature, None)
        if _binds(signature, None, None):
            return cls(function, is_optional=takes_job_alone)
        if not takes_job_alone:
            raise TypeError(f"{function!r} must accept the job, and may accept its payload after that")
        return None

    def arguments(self, record: Record) -> list[object]:
        """A job without a payload leaves a default in place."""
        if self._is_optional and record.value in (b"", b"null"):
            return []
        return [self._read(record.value) if _is_job(record) else self._read_appended(record.value)]

    def _read_appended(self, value: bytes) -> object:
        """Text that was appended as it is has no quotes."""
        try:
            return self._read(value)
        except Error:
            if bare(self._annotation) is not str or value.decode(errors="ignore").encode() != value:
                raise
            return value.decode()


def _is_job(record: Record) -> bool:
    return not _JOB_HEADERS.isdisjoint(record.headers)


def _binds(signature: inspect.Signature, *arguments: object) -> bool:
    try:
        signature.bind(*arguments)
    except TypeError:
        return False
    return True
