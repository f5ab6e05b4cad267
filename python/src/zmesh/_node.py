"""`zmesh.aio.Node`: calls, requests, ticks, publications and their handlers."""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import signal
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Callable, TypeVar, get_args

from . import _native, _process, _signals
from ._annotations import is_bytes, reader
from ._calls import Replies, converted
from ._connection import Connection
from ._documents import Documents
from ._handlers import Handler, Handlers, Tasks, current
from ._lanes import lanes_of
from ._log import Log
from ._mirrors import Mirror, Promotion, mirrors_of, promotion_of
from ._outbox import Outbox
from ._payload import with_unset
from ._peers import Events, Peer, Selection, To
from ._queue import Queue
from ._runtime import Loop, Runtime, start_thread, wait
from ._settings import Allow, AllowList, Preset, Settings
from ._store import Kv
from ._subscription import OnLoss, OnSlow, Options, Subscription
from ._time import Duration, seconds
from ._tracing import traced
from ._worker import Worker
from .errors import Error, Unreachable, _error_of
from .keys import Keys

UNCONVERTED: Any = None
"""The default of ``into``. Type checkers would take a plain None for the type of the reply."""


H = TypeVar("H", bound=Handler)
if TYPE_CHECKING:
    import typing_extensions
    from typing_extensions import TypeForm

    from ._native import Job, Operation
    from ._native import Node as _NativeNode

    R = typing_extensions.TypeVar("R", default=Any)
else:
    R = TypeVar("R")


class Node:
    """A node of the mesh, which sends and handles requests and ticks.

    ``connect`` has the addresses of one or more nodes; the rest are discovered through them. With ``listen``,
    other nodes can also connect to this one. Links are established and kept up in the background.

    An argument that is not given comes from the same ``ZMESH_*`` variables as in Rust, such as
    ``ZMESH_CONNECT``. In a forked child, the node reconnects under a new name when it is first used.

    :param name: the node id, unique in the mesh; random by default
    :param connect: addresses such as ``tcp://10.0.0.1:7700``, followed by ``#KEY`` if that node uses keys.
        Without it, ``bind`` and ``uplinks``, defaults to the development cluster of the working directory,
        or else to ports 7700 to 7702 on localhost
    :param listen: listen on a free port, so that callers reach this service directly, not through a relay
    :param bind: a fixed address to listen on, such as ``tcp://127.0.0.1:0``
    :param advertise: address that other nodes should dial, if it differs from ``bind``
    :param uplinks: addresses of hubs in another site, through which the two sites reach each other
    :param labels: labels to announce to peers, such as ``{"role": "math"}``
    :param cluster: name of the mesh, ``zmesh`` by default; nodes of other meshes are refused
    :param join_token: a token from `zmesh token create`, all that a secure cluster needs
    :param join_token_file: a file with such a token, which is reread when the cluster refuses the node
    :param keys: this node's key pair; required to connect to nodes that use keys
    :param allow: the allow-list: a file of `zmesh key allow`, or a mapping from node ids to hexadecimal
        public keys, each optionally after a role (``"peer 8f..."``). Changes apply while the node runs
    :param insecure: without keys, listen where other machines can connect, and dial them, in clear text
    :param timeout: default timeout of operations: 5 seconds
    :param copies: acknowledge a write once it is on disk on all in-sync members, and on at least this many.
        By default, a majority is enough
    :param workers: number of handler threads, besides one for each stream; with asyncio, handlers run on
        the event loop instead
    :param preset: how quickly a silent peer is considered lost: ``low-latency`` in 3 seconds, ``balanced`` in
        10, or ``efficient`` in 60. The next two arguments override it
    :param ping_interval: seconds between heartbeats, 1 by default; at most a third of the other nodes'
        ghost timeout
    :param ghost_timeout: seconds of silence after which a peer is considered lost, 10 by default
    :param serve_after_fork: whether a forked child runs the handlers too. By default it does, as the worker
        of a preforking server must, unless `multiprocessing` has started it

    >>> async with zmesh.aio.Node("adder", bind="tcp://127.0.0.1:0") as adder:
    ...     @adder.serve("math.sum")
    ...     async def total(sender, numbers):
    ...         return sum(numbers)
    ...
    ...     async with zmesh.aio.Node("asker", connect=adder.address) as asker:
    ...         print(await asker.call("math.sum", [1, 2, 3]))
    6
    """

    def __init__(
        self,
        name: str | None = None,
        *,
        connect: str | Iterable[str] = (),
        listen: bool | None = None,
        bind: str | None = None,
        advertise: str | None = None,
        uplinks: str | Iterable[str] = (),
        labels: Mapping[str, str] | None = None,
        cluster: str | None = None,
        join_token: str | None = None,
        join_token_file: str | os.PathLike[str] | None = None,
        keys: Keys | None = None,
        allow: Allow | None = None,
        insecure: bool | None = None,
        timeout: Duration | None = None,
        copies: int | None = None,
        workers: int = 8,
        preset: Preset | None = None,
        ping_interval: Duration | None = None,
        ghost_timeout: Duration | None = None,
        serve_after_fork: bool | None = None,
    ) -> None:
        if workers < 1:
            raise ValueError(f"workers must be at least 1, not {workers}")
        if preset not in (None, *get_args(Preset)):
            raise ValueError(f"preset must be one of {get_args(Preset)}, not {preset!r}")
        self._runtime, self._workers = self._new_runtime(), workers
        settings = Settings(
            name=name or None,
            connect=_addresses(connect),
            listen=listen,
            bind=bind,
            advertise=advertise,
            uplinks=_addresses(uplinks),
            labels={**(labels or {})},
            cluster=cluster,
            secret=keys.secret if keys else None,
            join_token=join_token,
            join_token_file=join_token_file,
            serve_after_fork=serve_after_fork,
            allow=allow,
            insecure=insecure,
            timeout=timeout,
            copies=copies,
            preset=preset,
            ping_interval=ping_interval,
            ghost_timeout=ghost_timeout,
        )
        self._latest = self._open(settings.with_environment())
        """The connection of this process, or that of its parent until the node is used."""
        self.timeout, self.copies = self._latest.node.timeout if timeout is None else seconds(timeout), copies
        self.kv = Kv(self)
        """The key-value store."""
        self.log = Log(self)
        """The ordered, durable log."""
        self.outbox = Outbox(self)
        """Feeds, and the records on their way from the store to the log."""
        self.documents = Documents(self)
        """The shared JSON documents."""

    def _new_runtime(self) -> Runtime:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError("create a zmesh.aio.Node inside a coroutine, or use zmesh.Node") from None
        return Loop()

    def _new_handlers(self, node: _NativeNode, allow: AllowList | None) -> Handlers:
        return Tasks(node, allow)

    def _open(self, settings: Settings) -> Connection:
        _process.abandon_inherited()
        connection = Connection(settings, self._new_handlers)
        _process.opened(connection)
        return connection

    @property
    def _connection(self) -> Connection:
        """The connection of this process. If the parent had closed the node, it stays closed."""
        if not self._latest.node.is_own():
            with _process.lock():
                parent = self._latest
                if parent.is_inherited and not (parent.is_closed or parent.is_draining):
                    child = self._open(parent.child_settings())
                    child.succeed(parent)
                    self._latest = child
        return self._latest

    @property
    def _native(self) -> _NativeNode:
        node = self._latest.node
        return node if node.is_own() else self._connection.node

    @property
    def id(self) -> str:
        """The node id, unique in the mesh."""
        return self._native.id

    @property
    def address(self) -> str:
        """The address that other nodes can dial, including the public key if the node uses keys."""
        connection = self._connection  # A new join token changes the key in the address.
        address = connection.node.address() if connection.is_open else connection.address
        if address is None:
            raise _error_of("INVALID_ADDRESS", "this node is not listening: start it with `listen=True`")
        return address

    async def __aenter__(self) -> Node:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    @property
    def draining(self) -> bool:
        """Whether a drain has started. A loop that does its own work, or an endless stream, should end."""
        return self._latest.is_draining

    async def close(self) -> None:
        """Leaves the mesh, once the subscribers have what was published.

        In-flight requests fail with an error, unless a `drain` is completing them.
        """
        connection = self._latest
        is_draining = connection.is_open and connection.awaits_drain
        if is_draining and self._waits_for_caller():
            return
        try:
            if is_draining:
                await self.wait_closed()
        finally:
            if connection.is_open:
                connection.handlers.close()
                await self.log._leave_all()
                connection.release_all()
                await self._runtime.wait(connection.node.stop())
                _process.closed(connection)
            connection.is_closed = True

    async def drain(self, timeout: Duration = 20.0) -> int:
        """Sends new calls to other nodes, completes the work that this one holds, and closes it.

        Returns the number of messages, deliveries, writes and locks that were unfinished after ``timeout``.

        A handler, a signal handler and a consumer with an unsettled job cannot wait for their own work. For
        them, it returns 0 immediately and continues in the background, as with `drain_on_signal`.

        >>> await zmesh.aio.Node(bind="tcp://127.0.0.1:0").drain()
        0
        """
        connection = self._latest
        if not connection.is_open:
            await self.close()
            return 0
        if self._waits_for_caller():
            _drain_in_background(connection, timeout)
            return 0
        try:
            unfinished = await self._runtime.wait(_start_drain(connection, timeout))
        except BaseException:
            connection.awaits_drain = False  # Whoever interrupts it does not want `close` to wait.
            raise
        _process.closed(connection)
        return unfinished

    def drain_on_signal(self, *signals: int, timeout: Duration = 20.0) -> None:
        """Starts a `drain` in the background at the first of these signals: by default, SIGTERM or SIGINT.

        The program continues, and its consumers' loops end after the job in progress. `wait_closed`, `close`
        and the exit of the interpreter wait for the drain. A handler that the program has installed for the
        signal runs too. If the signal is repeated, it has its earlier effect. Call this from the main thread.

        >>> node.drain_on_signal(timeout=20)
        """
        if not seconds(timeout) >= 0:
            raise ValueError(f"timeout must be at least 0, not {timeout}")
        numbers = signals or (signal.SIGTERM, signal.SIGINT)
        _signals.drain_on(numbers, functools.partial(_drain_in_background, self._connection, timeout))

    def _waits_for_caller(self) -> bool:
        """Whether a drain may be waiting for work that cannot continue until this call returns."""
        has_job = any(it._waits_for_caller() for it in list(self._latest.consumers.values()))
        return has_job or self._latest.handlers.is_caller() or _signals.is_in_handler()

    async def wait_closed(self) -> None:
        """Waits until the node is closed, for a program that has nothing to do but handle messages.

        >>> async with zmesh.aio.Node(bind="tcp://127.0.0.1:0") as service:
        ...     await service.drain()  # usually in another task, or by `drain_on_signal`
        ...     await service.wait_closed()
        0
        """
        await self._runtime.wait(self._native.stopped())

    # Jobs

    def queue(self, name: str) -> Queue:
        """Returns a queue of background jobs, which the first job or worker creates.

        >>> job = await node.queue("mails").enqueue("ada@example.com")
        """
        return Queue(self.log, name)

    def worker(self, *handlers: Callable[..., object], concurrency: int = 1) -> Worker:
        """Returns a context manager that runs jobs inside this program. Leaving the block drains it.

        The handlers are marked with :func:`zmesh.handler`. Their queues take turns, unless they
        have a ``priority``. A handler that does not end at its time limit stops the worker;
        the command `zmesh-worker` has processes of its own, and replaces such a process.

        >>> @zmesh.handler("sums")
        ... async def add(job, numbers: list[int]) -> int:
        ...     return sum(numbers)
        >>> async with node.worker(add, concurrency=8):
        ...     job = await node.queue("sums").enqueue([1, 2, 3])
        ...     print(await job.result(timeout=30))
        6
        """
        return Worker(self.log, [lane for it in handlers for lane in lanes_of(it)], concurrency)

    # Calls

    async def call(
        self,
        subject: str,
        payload: Any = None,
        *,
        into: TypeForm[R] = UNCONVERTED,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
        idempotent: bool = False,
    ) -> R:
        """Sends a request to a node that serves the subject, and returns its reply.

        The call goes to another node only if it had no effect, and fails immediately with ``NO_HANDLER`` if
        nobody serves the subject. In a handler, it inherits the deadline and the trace context. In a task
        that a handler has spawned, the deadline does not shorten its timeout.

        :param payload: `None`, a number, text, bytes, a collection, a dataclass, a pydantic model, a date or
            time, a `Decimal`, `UUID` or `Enum`; or :class:`Raw` bytes, which are sent unchanged
        :param into: the type of the reply. Raw bytes are read as JSON, unless this is `bytes`
        :param idempotent: the request may be handled twice, so it also moves on from a lost or silent node

        >>> await node.call("math.sum", [1, 2, 3], into=int)
        6
        """
        read, node = None if into is None else reader(into), self._native
        timeout, within = self._inherit(timeout)
        headers = traced(with_unset(headers, payload))
        call = _native.Call(node, subject, payload, headers, timeout, idempotent, within)
        reply: R = await self._runtime.wait(call.reply(node, not is_bytes(into)))
        return converted(reply, read) if read else reply

    def stream(
        self,
        subject: str,
        payload: Any = None,
        *,
        into: TypeForm[R] = UNCONVERTED,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Replies[R]:
        """Like `call`, but iterates over many replies. ``timeout`` limits the wait for each.

        >>> async with node.stream("math.sum", [1, 2, 3]) as replies:
        ...     async for reply in replies:
        ...         print(reply)
        6
        """
        read, node = reader(Any if into is None else into), self._native
        timeout, within = self._inherit(timeout)
        headers = traced(with_unset(headers, payload))
        call = _native.Call(node, subject, payload, headers, timeout, False, within)
        return Replies(self, call.replies(node, not is_bytes(into)), read)

    def serve(self, pattern: str, *, concurrency: int = 1024) -> Callable[[H], H]:
        """Registers a handler for `call` and `request`. ``*`` in a pattern matches one word, ``>`` the rest.

        The handler receives the sender and the payload, and returns the reply. The payload is converted to
        the parameter's annotation; if it does not fit, or exceeds a limit in `Annotated`, the caller gets
        ``INVALID_PAYLOAD``. Raise :class:`HandlerError` to refuse or decline the request, or to reply with an
        application error code; any other exception is reported as ``HANDLER_ERROR``. A generator yields the
        replies of a `stream`, and is closed if the caller leaves.

        :param concurrency: how many requests are handled concurrently; more are queued. A blocking node
            also needs one of its ``workers`` for each. Streams need no worker, and more are refused with
            ``BUSY``

        >>> @node.serve("math.total")
        ... async def total(sender, numbers: list[int]):
        ...     return sum(numbers)
        """
        if concurrency < 1:
            raise ValueError(f"concurrency must be at least 1, not {concurrency}")
        return _decorator(
            pattern, lambda handler: self._connection.handlers.serve(pattern, handler, concurrency)
        )

    async def announced(self) -> None:
        """Waits until the nodes that already call this one know its handlers, at most one second.

        >>> await node.announced()
        """
        await self._runtime.wait(self._native.announced())

    def _inherit(self, timeout: Duration | None) -> tuple[Duration | None, tuple[Job, bool] | None]:
        """Returns the timeout of a call, the job of its handler, and whether that job's deadline applies."""
        handling = current.get()
        if handling is None:
            return self.timeout if timeout is None else timeout, None
        if handling.is_in_handler():
            return timeout, (handling.job, True)
        # The handler may be waiting for this task, as in `gather`, or may be about to reply without it.
        longest = max(self.timeout, handling.job.time_left() or 0)
        return longest if timeout is None else timeout, (handling.job, False)

    # Messages to chosen nodes

    async def request(
        self,
        to: To,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Sends a request to a node and returns its reply.

        The request is sent at most once. During the first second after startup it waits for the destination
        to join; after that, it fails immediately if the destination is missing.

        :param to: a node id; or labels or a `Filter`, which select among the matching nodes round-robin
        :param payload: a value, as for `call`
        :param headers: string headers, which the handler finds in ``sender.headers``. Nodes of earlier
            releases receive the request without them

        >>> await node.request("adder", "math.sum", [1, 2, 3], timeout=2)
        6
        >>> await node.request({"role": "math"}, "math.sum", [1, 2, 3])
        6
        """
        timeout = self.timeout if timeout is None else seconds(timeout)
        if self._connection.starting_until:
            timeout = max(0, timeout - await self._joined(to, timeout))
        headers = traced(with_unset(headers, payload))
        request = _native.request(self._native, to, subject, payload, headers, timeout)
        return await self._runtime.wait(request)

    async def request_all(
        self,
        labels: Selection,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> dict[str, Any]:
        """Sends a request to every node with these labels, or that matches a `Filter`, and waits for all.

        Returns each node's reply by its id, or the `Error` of its request. Raises `Unreachable` if no node
        matches.

        >>> await node.request_all({"role": "math"}, "math.sum", [1, 2, 3])
        {'adder': 6}
        """
        timeout = self.timeout if timeout is None else seconds(timeout)
        if self._connection.starting_until:
            timeout = max(0, timeout - await self._joined(labels, timeout))
        headers = traced(with_unset(headers, payload))
        replies: dict[str, Any] = {}
        for node, reply in _native.request_all(self._native, labels, subject, payload, headers, timeout):
            try:
                replies[node] = await self._runtime.wait(reply)
            except Error as error:
                replies[node] = error
        return replies

    async def tick(
        self, to: To, subject: str, payload: Any = None, *, headers: Mapping[str, str] | None = None
    ) -> None:
        """Sends a one-way message. Delivery is not confirmed.

        >>> await node.tick("cache", "cache.flush")
        """
        if self._connection.starting_until:
            await self._joined(to, self.timeout)
        _native.tick(self._native, to, subject, payload, traced(headers))

    async def tick_all(
        self,
        labels: Selection,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
    ) -> int:
        """Sends a one-way message to every node with these labels, or that matches a `Filter`.

        Returns the number sent. Nodes whose send queue is full are skipped.

        >>> await node.tick_all({"role": "cache"}, "cache.flush")
        3
        """
        return _native.tick_all(self._native, labels, subject, payload, traced(headers))

    def on_request(self, subject: str) -> Callable[[H], H]:
        """Registers a request handler that gets each peer's messages one at a time, in order.

        Use `serve` unless the order matters. The payload is not converted, and raw bytes arrive as
        :class:`Raw`.

        >>> @node.on_request("math.sum")
        ... async def total(sender, numbers):
        ...     return sum(numbers)
        """
        return _decorator(
            subject, lambda handler: self._connection.handlers.on(subject, handler, is_tick=False)
        )

    def on_tick(self, subject: str) -> Callable[[H], H]:
        """Registers a handler for one-way messages, which are ordered like those of `on_request`.

        >>> @node.on_tick("metrics.*")
        ... async def record(sender, value):
        ...     print(sender.id, value)
        """
        return _decorator(
            subject, lambda handler: self._connection.handlers.on(subject, handler, is_tick=True)
        )

    async def _joined(self, to: To, timeout: float) -> float:
        """Waits for a destination while the node is starting, and returns the time that this took."""
        connection, began = self._connection, time.monotonic()
        left = connection.starting_until - began
        if left <= 0:
            connection.starting_until = 0.0
        elif not isinstance(to, Peer):
            try:
                await self.wait_for(to, timeout=min(timeout, left))
            except Unreachable:
                if timeout <= left:
                    raise
        return time.monotonic() - began

    # Publish and subscribe

    async def publish(
        self,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Publishes a message to the subscribers of its subject, and returns their number.

        A node without ``bind`` waits for its first link, and raises `Unreachable` while it has none. A large
        burst waits for the subscribers' nodes, so the default ``timeout`` includes the ghost timeout.

        >>> await node.publish("orders.eu.created", {"id": 7})
        2
        """
        sent = self._publish(subject, payload, headers, timeout)
        return sent if isinstance(sent, int) else await self._published(sent)

    def _publish(
        self, subject: str, payload: Any, headers: Mapping[str, str] | None, timeout: Duration | None
    ) -> int | Operation[int]:
        """Returns the number of subscribers or, if the message has to wait, its operation."""
        connection = self._latest
        if not connection.node.is_own():  # The property would cost a tenth of a publication.
            connection = self._connection
        starting = None if connection.has_first_links else connection.starting_until - time.monotonic()
        if timeout is None:
            # A subscriber that hangs is given up after the ghost timeout, and must not fail the call.
            timeout = self.timeout + (connection.ghost_timeout if starting is None else 0)
        return _native.publish(
            connection.node, subject, payload, traced(headers), connection.needs_link, starting, timeout
        )

    async def _published(self, publication: Operation[int]) -> int:
        connection = self._connection
        try:
            subscribers = await self._runtime.wait(publication)
        except Unreachable:
            connection.has_first_links = True
            raise
        connection.has_first_links = True
        return subscribers

    async def flush(self, timeout: Duration = 60.0) -> list[str]:
        """Waits until the subscribers have what was published so far. Returns the nodes that may not.

        Unlike `close`, it waits beyond the ghost timeout. A crashed subscriber looks the same,
        but earlier waits for it count against ``timeout``.

        >>> await node.flush()
        []
        """
        return await self._runtime.wait(self._native.flush(timeout))

    def subscribe(
        self,
        pattern: str,
        *,
        group: str = "",
        echo: bool = False,
        on_slow: OnSlow = "drop_oldest",
        limit: int | None = None,
        wait: Duration = 1.0,
        on_loss: OnLoss | None = None,
        timeout: Duration | None = None,
    ) -> Subscription:
        """Subscribes to a pattern, in which ``*`` matches one word and a final ``>`` one or more.

        :param group: a queue group; each message goes to one of its subscriptions
        :param echo: also receive the messages that this node publishes
        :param on_slow: what happens when 64 MiB, or ``limit`` messages, are queued: ``drop_oldest``;
            ``keep_latest`` per subject; ``fail`` with `Gone`; or ``block`` each publisher for up to ``wait``
            seconds
        :param on_loss: called with each `Loss` by the iteration, without waiting for the next message. With
            asyncio, it may be a coroutine function. Without it, losses are logged
        :param timeout: stop iterating after this many seconds without a message

        >>> async with node.subscribe("orders.>") as orders:
        ...     async for order in orders:
        ...         print(order.subject, order.payload)
        """
        wait = seconds(wait)
        limit = None if limit is None else int(limit)
        is_valid_limit = limit is None or 0 < limit < 1 << 32
        if not (is_valid_limit and 0 <= wait <= 86_400 and len(group.encode()) <= 255):
            raise ValueError("limit must be at least 1, wait 0 to 86400 seconds, and group at most 255 bytes")
        if on_loss is not None and not callable(on_loss):
            raise TypeError(f"on_loss must be a function that takes a zmesh.Loss, not {on_loss!r}")
        return Subscription(self, Options(pattern, group, echo, on_slow, wait, limit, on_loss), timeout)

    async def _started(self) -> None:
        """Waits for the first links, so that the first messages reach their subscribers."""
        connection = self._connection
        if not connection.has_first_links:
            await self._runtime.wait(
                connection.node.first_links(connection.starting_until - time.monotonic())
            )
            connection.has_first_links = True

    # Mirrors

    async def mirrors(self, *, timeout: Duration | None = None) -> list[Mirror]:
        """Returns the mirrors whose target is this cluster, also those that were promoted.

        >>> await node.mirrors()
        []
        """
        timeout = self.timeout if timeout is None else timeout
        return mirrors_of(await self._runtime.wait(self._native.mirrors(False, timeout)))

    async def promote_mirrors(self, *, timeout: Duration = 60) -> Promotion:
        """Stops all mirrors in this cluster for good, and makes their keys and topics writable.

        It needs an administrator if the policy is enforced. After an error, call it again.

        >>> if await node.mirrors():
        ...     print((await node.promote_mirrors()).consistent)
        """
        return promotion_of(await self._runtime.wait(self._native.mirrors(True, timeout)))

    # Peers

    def labels(self) -> dict[str, str]:
        """Returns the labels that this node announces, except those of the system.

        >>> node.labels()
        {}
        """
        return {name: value for name, value in self._native.labels().items() if not name.startswith("_")}

    def set_labels(self, labels: Mapping[str, str]) -> None:
        """Replaces the labels that this node announces. Raises `ValueError` if they exceed the limits.

        >>> node.set_labels({**node.labels(), "load": "high"})
        """
        connection = self._connection
        connection.node.set_labels(labels)
        connection.settings = connection.settings.with_labels(labels)

    def peers(self) -> list[Peer]:
        """Returns the nodes with a direct link. `reachable` has the others.

        >>> [peer.id for peer in node.peers()]
        ['n1', 'n2', 'n3']
        """
        return [Peer(*fields) for fields in self._native.peers()]

    def reachable(self) -> list[Peer]:
        """Returns the nodes that messages reach through a relay or a hub, each with `Peer.relay_reason`.

        >>> node.reachable()
        []
        """
        return [Peer(*fields, via=via, relay_reason=why) for fields, via, why in self._native.reachable()]

    async def wait_for(self, to: To, *, timeout: Duration | None = None) -> Peer:
        """Waits until a node with this id or these labels, or that matches a `Filter`, has joined.

        >>> (await node.wait_for({"role": "math"}, timeout=10)).id
        'adder'
        """
        timeout = self.timeout if timeout is None else timeout
        return Peer(*await self._runtime.wait(self._native.wait_for(to, timeout)))

    def events(self, *, timeout: Duration | None = None) -> Events:
        """Iterates over what happens from now on: nodes join and leave, links fail, ticks are dropped.

        :param timeout: stop iterating after this many seconds without an event

        >>> async for event in node.events(timeout=0.1):
        ...     print(event.kind, event.node, event.detail)
        """
        return Events(self._runtime, _native.events(self._native), timeout)

    async def counters(self) -> dict[str, int]:
        """Returns the number of dropped, refused and lost messages, for each cause that has occurred."""
        return self._native.counters()


def _start_drain(connection: Connection, timeout: Duration) -> _native.Operation[int]:
    drain = connection.node.drain(timeout)
    connection.is_draining = connection.awaits_drain = True
    return drain


def _drain_in_background(connection: Connection, timeout: Duration) -> bool:
    """Returns false if the node is closed, or belongs to another process."""
    if not connection.is_open:
        return False
    drain = _start_drain(connection, timeout)

    def finish() -> None:
        if unfinished := wait(drain):
            message = "the drain of %s left %d unfinished"
            logging.getLogger("zmesh").warning(message, connection.node.id, unfinished)
        _process.closed(connection)

    start_thread("drain", finish)
    return True


def _addresses(given: str | Iterable[str]) -> list[str]:
    """Text has the form of ``ZMESH_CONNECT``. An empty one is invalid, and does not select the defaults."""
    if isinstance(given, str):
        return [it.strip() for it in given.split(",") if it.strip()] or [given]
    return list(given)


def _decorator(pattern: str, register: Callable[[Handler], None]) -> Callable[[H], H]:
    _native.check_pattern(pattern)

    def decorate(handler: H) -> H:
        register(handler)
        return handler

    return decorate
