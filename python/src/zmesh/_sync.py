"""The blocking API, built from the classes in `zmesh.aio`.

Each class wraps its asyncio counterpart as ``_inner``, whose coroutines block instead of suspending; see
`_runtime`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Callable, Generic, Protocol, TypeVar, cast

from . import _native, _warnings, aio
from ._documents import DocumentChange
from ._entries import Change, Entry, Revision
from ._group import GroupOptions
from ._handlers import Handlers, Pool
from ._job_values import DeadJob, JobStatus
from ._node import UNCONVERTED, R
from ._peers import Event
from ._records import Record
from ._runtime import Runtime, Threads, arguments_of, blocking, direct, plain, run, wrapping
from ._settings import AllowList
from ._store import _Listing
from ._stream import Stream
from ._subscription import Publication
from ._time import Duration

if TYPE_CHECKING:
    from typing_extensions import TypeForm

T = TypeVar("T")
S = TypeVar("S")


class _CanEnter(Protocol):
    def __aenter__(self) -> Coroutine[Any, Any, Any]: ...
    def __aexit__(self, *error: Any) -> Coroutine[Any, Any, None]: ...


A = TypeVar("A")
C = TypeVar("C", bound=_CanEnter)


class _Counterpart(Generic[A]):
    """A blocking wrapper around a `zmesh.aio` object."""

    def __init__(self, inner: A) -> None:
        self._inner = inner


class Steps(Generic[T]):
    """A blocking iterator over an asynchronous one."""

    def __init__(self, steps: AsyncIterator[T]) -> None:
        self._steps = steps

    def __iter__(self) -> Steps[T]:
        return self

    def __next__(self) -> T:
        try:
            return run(self._steps.__anext__())  # type: ignore[arg-type]
        except StopAsyncIteration:
            raise StopIteration from None


class Items(Steps[T]):
    """A blocking iterator over a stream."""

    _steps: Stream[T]

    def __next__(self) -> T:
        return _next_item(self._steps)


def _next_item(stream: Stream[T]) -> T:
    """Takes an item that has arrived without a coroutine, which would take longer than the item."""
    row = stream._ready()
    return next(Steps(stream)) if row is None else stream._item(row)


class Entries(Steps[Entry]):
    """A blocking iterator over the entries of a listing."""

    _steps: _Listing

    def __next__(self) -> Entry:
        return self._steps.next_ready() or super().__next__()


class _Entered(_Counterpart[C]):
    """A blocking wrapper that is also a context manager."""

    def __enter__(self: S) -> S:
        run(self._inner.__aenter__())  # type: ignore[attr-defined]
        return self

    def __exit__(self, *error: object) -> None:
        run(self._inner.__aexit__(*error))


class Subscription(_Entered[aio.Subscription]):
    __doc__ = plain(aio.Subscription.__doc__)

    def __init__(self, inner: aio.Subscription) -> None:
        super().__init__(inner)
        run(inner._begin())  # Subscribe now, so that a message published right afterwards is not missed.

    def __iter__(self) -> Subscription:
        return self

    def __next__(self) -> Publication:
        publication: Publication = self._inner._ready() or next(Steps(self._inner))
        return publication

    @property
    def missed(self) -> int:
        """Number of messages lost before the last one read."""
        return self._inner.missed

    close = blocking(aio.Subscription.close)


class Replies(_Entered[aio.Replies[T]]):
    __doc__ = plain(aio.Replies.__doc__)

    def __iter__(self) -> Replies[T]:
        return self

    def __next__(self) -> T:
        return _next_item(self._inner)

    close = blocking(aio.Replies.close)


class _Node(aio.Node):
    wrapper: Node

    def _new_runtime(self) -> Runtime:
        return Threads() if _warnings.may_use_thread() else _warnings.FlushingThreads()

    def _new_handlers(self, node: _native.Node, allow: AllowList | None) -> Handlers:
        return Pool(node, allow, self._workers)


class Node(_Entered[aio.Node]):
    __doc__ = plain(aio.Node.__doc__)

    @arguments_of(aio.Node.__init__)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._inner = _Node(*args, **kwargs)
        self._inner.wrapper = self
        self.kv = Kv(self._inner.kv)
        """The key-value store."""
        self.log = Log(self._inner.log)
        """The ordered, durable log."""
        self.outbox = Outbox(self._inner.outbox)
        """Feeds, and the records on their way from the store to the log."""
        self.documents = Documents(self._inner.documents)
        """The shared JSON documents."""

    @property
    def id(self) -> str:
        """The node id, unique in the mesh."""
        return self._inner.id

    @property
    def address(self) -> str:
        """The address that other nodes can dial, including the public key if the node uses keys."""
        return self._inner.address

    @property
    def draining(self) -> bool:
        """Whether a drain has started. A loop that does its own work, or an endless stream, should end."""
        return self._inner.draining

    announced = blocking(aio.Node.announced)
    close = blocking(aio.Node.close)
    counters = blocking(aio.Node.counters)
    drain = blocking(aio.Node.drain)
    drain_on_signal = direct(aio.Node.drain_on_signal)
    events = wrapping(aio.Node.events, Steps[Event])
    flush = blocking(aio.Node.flush)
    labels = direct(aio.Node.labels)
    on_request = direct(aio.Node.on_request)
    on_tick = direct(aio.Node.on_tick)
    peers = direct(aio.Node.peers)
    reachable = direct(aio.Node.reachable)
    request = blocking(aio.Node.request)
    request_all = blocking(aio.Node.request_all)
    serve = direct(aio.Node.serve)
    set_labels = direct(aio.Node.set_labels)
    subscribe = wrapping(aio.Node.subscribe, Subscription)
    tick = blocking(aio.Node.tick)
    tick_all = blocking(aio.Node.tick_all)
    wait_closed = blocking(aio.Node.wait_closed)
    wait_for = blocking(aio.Node.wait_for)
    mirrors = blocking(aio.Node.mirrors)
    promote_mirrors = blocking(aio.Node.promote_mirrors)

    def queue(self, name: str) -> Queue:
        return Queue(self._inner.queue(name))

    def worker(self, *handlers: Callable[..., object], concurrency: int = 1) -> Worker:
        return _blocking_worker(self._inner.worker(*handlers, concurrency=concurrency))

    queue.__doc__, worker.__doc__ = plain(aio.Node.queue.__doc__), plain(aio.Node.worker.__doc__)

    # Most publications need not wait, and a coroutine would take longer than they do.

    def publish(
        self,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> int:
        sent = self._inner._publish(subject, payload, headers, timeout)
        return sent if isinstance(sent, int) else run(self._inner._published(sent))

    publish.__doc__ = plain(aio.Node.publish.__doc__)

    # Type checkers cannot infer a reply's type through `blocking`.

    def call(
        self,
        subject: str,
        payload: Any = None,
        *,
        into: TypeForm[R] = UNCONVERTED,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
        idempotent: bool = False,
    ) -> R:
        return run(
            self._inner.call(
                subject, payload, into=into, headers=headers, timeout=timeout, idempotent=idempotent
            )
        )

    def stream(
        self,
        subject: str,
        payload: Any = None,
        *,
        into: TypeForm[R] = UNCONVERTED,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Replies[R]:
        return Replies(self._inner.stream(subject, payload, into=into, headers=headers, timeout=timeout))

    call.__doc__, stream.__doc__ = plain(aio.Node.call.__doc__), plain(aio.Node.stream.__doc__)


class Watch(_Entered[aio.Watch]):
    __doc__ = plain(aio.Watch.__doc__)

    def __init__(self, inner: aio.Watch) -> None:
        super().__init__(inner)
        run(inner._begin())  # Start now, so that a change made right afterwards is not missed.

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        return _next_item(self._inner)


class Lease(_Entered[aio.Lease]):
    __doc__ = plain(aio.Lease.__doc__)

    @property
    def id(self) -> Revision:
        """The lease id."""
        return self._inner.id

    @property
    def alive(self) -> bool:
        """Whether the lease is guaranteed to be alive, according to the local clock."""
        return self._inner.alive

    revoke = blocking(aio.Lease.revoke)


class Lock(_Entered[aio.Lock]):
    __doc__ = plain(aio.Lock.__doc__)

    @property
    def key(self) -> str:
        """The store key that represents this holder."""
        return self._inner.key

    @property
    def token(self) -> Revision:
        """The fencing token, which increases with each holder."""
        return self._inner.token

    @property
    def held(self) -> bool:
        """Whether the lock is guaranteed to be held. Once it is lost or broken, it stays lost."""
        return self._inner.held

    @property
    def time_left(self) -> float:
        """Seconds for which the lock is held even without another renewal, unless it is broken."""
        return self._inner.time_left

    def __enter__(self) -> Lock:
        return Lock(run(self._inner.__aenter__()))

    def acquire(self) -> Lock:
        return Lock(run(self._inner.acquire()))

    acquire.__doc__ = plain(aio.Lock.acquire.__doc__)
    release = blocking(aio.Lock.release)
    wait_lost = blocking(aio.Lock.wait_lost)


class Kv(_Counterpart[aio.Kv]):
    __doc__ = plain(aio.Kv.__doc__)

    add = blocking(aio.Kv.add)
    clear = delete = blocking(aio.Kv.clear)
    clear_many = blocking(aio.Kv.clear_many)
    count = blocking(aio.Kv.count)
    describe = blocking(aio.Kv.describe)
    describe_many = blocking(aio.Kv.describe_many)
    elect = wrapping(aio.Kv.elect, Lock)
    elected = blocking(aio.Kv.elected)
    entry = blocking(aio.Kv.entry)
    expire = blocking(aio.Kv.expire)
    get = blocking(aio.Kv.get)
    get_many = blocking(aio.Kv.get_many)
    lease = wrapping(aio.Kv.lease, Lease)
    list = wrapping(aio.Kv.list, Entries)
    lock = wrapping(aio.Kv.lock, Lock)
    persist = blocking(aio.Kv.persist)
    set = blocking(aio.Kv.set)
    set_many = blocking(aio.Kv.set_many)
    transact = blocking(aio.Kv.transact)
    watch = wrapping(aio.Kv.watch, Watch)


class Delivery(_Entered[aio.Delivery]):
    __doc__ = plain(aio.Delivery.__doc__)

    @property
    def record(self) -> Record:
        """The delivered record."""
        return self._inner.record

    @property
    def id(self) -> str:
        """The id of its job, for :meth:`Queue.job` and `zmesh job show`."""
        return self._inner.id

    @property
    def node(self) -> Node:
        """The node that has received it, with which a handler can enqueue further jobs or use the store."""
        return cast(_Node, self._inner.node).wrapper

    @property
    def tries(self) -> int:
        """Number of deliveries of this record, including this one."""
        return self._inner.tries

    @property
    def processed(self) -> bool:
        """Whether a transaction has acknowledged the record, or found that another one had."""
        return self._inner.processed

    @property
    def lost(self) -> bool:
        """Whether the job was stopped, or another consumer may have received it. The work should stop."""
        return self._inner.lost

    @property
    def dead(self) -> DeadJob | None:
        """In the hook ``on_dead`` of a :func:`zmesh.handler`, the job that has died."""
        return self._inner.dead

    ack = blocking(aio.Delivery.ack)
    batch = blocking(aio.Delivery.batch)
    bury = blocking(aio.Delivery.bury)
    extend = blocking(aio.Delivery.extend)
    nack = blocking(aio.Delivery.nack)
    postpone = blocking(aio.Delivery.postpone)
    retry = blocking(aio.Delivery.retry)
    wait_lost = blocking(aio.Delivery.wait_lost)


class Consumer(_Entered[aio.Consumer]):
    __doc__ = plain(aio.Consumer.__doc__)

    def __init__(self, inner: aio.Consumer) -> None:
        super().__init__(inner)
        self._steps = Steps(inner)

    @property
    def options(self) -> GroupOptions:
        """The options of the consumer group."""
        return self._inner.options

    def __iter__(self) -> Consumer:
        return self

    def __next__(self) -> Delivery:
        return Delivery(next(self._steps))


class Worker(_Entered[aio.Worker]):
    __doc__ = plain(aio.Worker.__doc__)

    drain = blocking(aio.Worker.drain)
    wait = blocking(aio.Worker.wait)


class Outbox(_Counterpart[aio.Outbox]):
    __doc__ = plain(aio.Outbox.__doc__)

    backlogs = blocking(aio.Outbox.backlogs)
    create_feed = blocking(aio.Outbox.create_feed)
    delete_feed = blocking(aio.Outbox.delete_feed)
    discard = blocking(aio.Outbox.discard)
    feeds = blocking(aio.Outbox.feeds)
    offsets = blocking(aio.Outbox.offsets)
    pending = blocking(aio.Outbox.pending)
    scheduled = blocking(aio.Outbox.scheduled)
    discard_scheduled = blocking(aio.Outbox.discard_scheduled)


class Job(_Counterpart[aio.Job]):
    __doc__ = plain(aio.Job.__doc__)

    @property
    def id(self) -> str:
        """The text with which any program gets this job from :meth:`Queue.job`."""
        return self._inner.id

    @property
    def is_duplicate(self) -> bool:
        """Whether `enqueue` has found an unfinished job with its ``id``, and so has added none."""
        return self._inner.is_duplicate

    batch = blocking(aio.Job.batch)
    cancel = blocking(aio.Job.cancel)
    progress = blocking(aio.Job.progress)
    stop = blocking(aio.Job.stop)
    requeue = blocking(aio.Job.requeue)
    result = blocking(aio.Job.result)
    status = blocking(aio.Job.status)


def _enqueued(enqueueing: Coroutine[Any, Any, aio.Job]) -> Job:
    return Job(run(enqueueing))


def _all_enqueued(enqueueing: Coroutine[Any, Any, list[aio.Job]]) -> list[Job]:
    return [Job(job) for job in run(enqueueing)]


class Queue(_Counterpart[aio.Queue]):
    __doc__ = plain(aio.Queue.__doc__)

    @property
    def name(self) -> str:
        """The name of the queue, which is that of its topic."""
        return self._inner.name

    enqueue = wrapping(aio.Queue.enqueue, _enqueued)
    enqueue_many = wrapping(aio.Queue.enqueue_many, _all_enqueued)
    fan_out = wrapping(aio.Queue.fan_out, _enqueued)
    job = wrapping(aio.Queue.job, Job)
    jobs = wrapping(aio.Queue.jobs, Steps[JobStatus])
    periodic = blocking(aio.Queue.periodic)


def _blocking_worker(inner: aio.Worker) -> Worker:
    inner._present = Delivery
    return Worker(inner)


class Log(_Counterpart[aio.Log]):
    __doc__ = plain(aio.Log.__doc__)

    append = blocking(aio.Log.append)
    append_batch = blocking(aio.Log.append_batch)
    cancel = blocking(aio.Log.cancel)
    clear_cursor = blocking(aio.Log.clear_cursor)
    configure = blocking(aio.Log.configure)
    configure_queue = blocking(aio.Log.configure_queue)
    create = blocking(aio.Log.create)
    create_group = blocking(aio.Log.create_group)
    cursor = blocking(aio.Log.cursor)
    dead_letters = blocking(aio.Log.dead_letters)
    dead_records = blocking(aio.Log.dead_records)
    delete = blocking(aio.Log.delete)
    delete_group = blocking(aio.Log.delete_group)
    delete_periodic = blocking(aio.Log.delete_periodic)
    drop_dead_letters = blocking(aio.Log.drop_dead_letters)
    periodic_jobs = blocking(aio.Log.periodic_jobs)
    group_status = blocking(aio.Log.group_status)
    groups = blocking(aio.Log.groups)
    join = wrapping(aio.Log.join, Consumer)
    move_group = blocking(aio.Log.move_group)
    pause_group = blocking(aio.Log.pause_group)
    resume_group = blocking(aio.Log.resume_group)
    offset_at = blocking(aio.Log.offset_at)
    queue_status = blocking(aio.Log.queue_status)
    read = blocking(aio.Log.read)
    retry_dead_letters = blocking(aio.Log.retry_dead_letters)
    schedule = blocking(aio.Log.schedule)
    scheduled = blocking(aio.Log.scheduled)
    set_cursor = blocking(aio.Log.set_cursor)
    tail = wrapping(aio.Log.tail, Items[Record])
    topic = blocking(aio.Log.topic)
    topics = blocking(aio.Log.topics)
    trim = blocking(aio.Log.trim)

    append_to_subject = blocking(aio.Log.append_to_subject)
    configure_subjects = blocking(aio.Log.configure_subjects)
    last_of = blocking(aio.Log.last_of)
    purge = blocking(aio.Log.purge)
    remove = blocking(aio.Log.remove)
    subject_counts = blocking(aio.Log.subject_counts)
    subject_status = blocking(aio.Log.subject_status)

    worker = wrapping(aio.Log.worker, _blocking_worker)


class Document(_Counterpart[aio.Document]):
    __doc__ = plain(aio.Document.__doc__)

    change = blocking(aio.Document.change)
    changes = wrapping(aio.Document.changes, Steps[DocumentChange])
    patch = blocking(aio.Document.patch)
    refresh = blocking(aio.Document.refresh)
    set = blocking(aio.Document.set)
    view = direct(aio.Document.view)


class Documents(_Counterpart[aio.Documents]):
    __doc__ = plain(aio.Documents.__doc__)

    delete = blocking(aio.Documents.delete)
    list = blocking(aio.Documents.list)

    def open(self, name: str, *, timeout: Duration | None = None) -> Document:
        return Document(run(self._inner.open(name, timeout=timeout)))

    open.__doc__ = plain(aio.Documents.open.__doc__)
