"""`zmesh.aio.Node`: requests, ticks and handlers."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, InvalidStateError
from functools import partial
from types import MappingProxyType, TracebackType
from typing import Any, Callable, TypeVar, get_args

from . import _native
from ._log import Log
from ._runtime import Loop, Runtime
from ._store import Store
from .errors import Error, error_of
from .keys import Keys
from ._subscription import Subscription
DEFAULT_ADDRESSES = ("tcp://127.0.0.1:7700", "tcp://127.0.0.1:7701", "tcp://127.0.0.1:7702")
H = TypeVar("H")
T = TypeVar("T")


class Node:
    """A node of the mesh, which sends and handles requests and ticks.

    ``connect`` lists the addresses of one or more nodes; the rest are discovered through them. With ``bind``,
    other nodes can also connect to this one. A background daemon thread establishes links and reconnects
    them.

    :param name: the node id, unique in the mesh; random by default
    :param connect: addresses such as ``tcp://10.0.0.1:7700``, followed by ``#KEY`` if that node uses keys.
        Without ``connect`` and ``bind``, defaults to ports 7700 to 7702 on localhost
    :param bind: address to listen on, such as ``tcp://127.0.0.1:0``
    :param advertise: address that other nodes should dial, if it differs from ``bind``
    :param labels: labels to announce to peers, such as ``{"role": "math"}``
    :param mesh: name of the mesh; nodes of other meshes are refused
    :param keys: this node's key pair; required to connect to nodes that use keys
    :param allow: the allow-list, which maps node ids to hexadecimal public keys. May be modified while the
        node runs
    :param timeout: default timeout of operations, in seconds
    :param copies: acknowledge a write once it is on disk on all in-sync members, and on at least this many.
        By default, a majority is enough
    :param workers: number of handler threads; with asyncio, handlers run on the event loop instead
    :param ping_interval: seconds between heartbeats; at most a third of the other nodes' ghost timeout
    :param silence: the ghost timeout: seconds of silence after which a peer is considered lost

    >>> async with zmesh.aio.Node("adder", bind="tcp://127.0.0.1:0") as adder:
    ...     @adder.on_request("math.sum")
    ...     async def total(sender, numbers):
    ...         return sum(numbers)
    ...
    ...     async with zmesh.aio.Node("asker", connect=adder.address) as asker:
    ...         print(await asker.request("adder", "math.sum", [1, 2, 3]))
    6
    """

    def __init__(
        self,
        name: str | None = None,
        *,
        connect: str | Iterable[str] = (),
        bind: str | None = None,
        advertise: str | None = None,
        labels: Mapping[str, str] | None = None,
        mesh: str = "zmesh",
        keys: Keys | None = None,
        allow: Mapping[str, str] | None = None,
        timeout: float = 5.0,
        copies: int | None = None,
        workers: int = 8,
        ping_interval: float = 1.0,
        silence: float = 10.0,
    ) -> None:
        addresses = [connect] if isinstance(connect, str) else list(connect)
        if not addresses and not bind:
            addresses = list(DEFAULT_ADDRESSES)
        self.id = name or f"py-{secrets.token_hex(8)}"
        """The node id, unique in the mesh."""
        self.timeout, self.copies = timeout, copies
        self._runtime = self._new_runtime()
        self._native = _native.Node(self.id, addresses, mesh, timeout)
        self.store = Store(self)
        """The key-value store."""
        self.log = Log(self)
        """The ordered, durable log."""

    def _new_runtime(self) -> Runtime:
        return Loop()

    @property
    def address(self) -> str:
        """The address that other nodes can dial, including the public key if the node uses keys."""
        if self._driver.address is None:
            raise error_of("INVALID_ADDRESS", "this node is not listening: start it with `bind`")
        return self._driver.address

    async def __aenter__(self) -> Node:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Leaves the mesh. In-flight requests fail with an error."""
        await self._runtime.wait(self._native.stop())

    # Messages

    async def request(
        self,
        to: To,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Sends a request to a node and returns its reply.

        The request is sent at most once. During the first second after startup it waits for the destination
        to join; after that, it fails immediately if the destination is missing.

        :param to: a node id, or labels, which select among the matching nodes round-robin
        :param payload: any value that MessagePack can encode, a dataclass, or :class:`Raw` bytes
        :param headers: string headers, which the handler finds in ``sender.headers``. Nodes of earlier
            releases receive the request without them

        >>> await node.request("adder", "math.sum", [1, 2, 3], timeout=2)
        6
        >>> await node.request({"role": "math"}, "math.sum", [1, 2, 3])
        6
        """
        check_subject(subject)
        beside = check_headers(headers)
        reply, raw = await self._ask(to, subject, *pack(payload), self._deadline(timeout), headers=beside)
        return unpack(reply, raw)

    async def tick(
        self, to: To, subject: str, payload: Any = None, *, headers: Mapping[str, str] | None = None
    ) -> None:
        """Sends a one-way message. Delivery is not confirmed.

        >>> await node.tick("cache", "cache.flush")
        """
        check_subject(subject)
        beside = check_headers(headers)
        await self._ask(to, subject, *pack(payload), self._deadline(None), tick=True, headers=beside)

    async def tick_all(
        self,
        labels: Mapping[str, str],
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
    ) -> int:
        """Sends a one-way message to every node with these labels, and returns the number sent.

        Nodes whose send queue is full are skipped.

        >>> await node.tick_all({"role": "cache"}, "cache.flush")
        3
        """
        sent = 0
        for peer in self.peers():
            if labels.items() <= peer.labels.items():
                try:
                    await self.tick(peer, subject, payload, headers=headers)
                    sent += 1
                except Error as error:
                    if not error.retry:
                        raise
        return sent

    def on_request(self, subject: str) -> Callable[[H], H]:
        """Registers a request handler, which returns the reply. ``*`` in a subject matches one word.

        The handler receives the sender and the payload. Raise :class:`HandlerError` to reply with an
        application error code; any other exception is reported as ``HANDLER_ERROR``.

        >>> @node.on_request("math.sum")
        ... async def total(sender, numbers):
        ...     return sum(numbers)
        """
        return self._registers(subject, True)

    def on_tick(self, subject: str) -> Callable[[H], H]:
        """Registers a handler for one-way messages.

        >>> @node.on_tick("metrics.*")
        ... async def record(sender, value):
        ...     print(sender.id, value)
        """
        return self._registers(subject, False)

    def _registers(self, subject: str, is_request: bool) -> Callable[[H], H]:
        check_subject(subject.replace("*", "x"))

        def register(handler: H) -> H:
            self._handlers.add(subject, is_request, handler)
            return handler

        return register

    # Publish and subscribe

    async def publish(
        self,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Publishes a message to the subscribers of its subject, and returns their number.

        A node without ``bind`` relays through one of its peers, so it also reaches other nodes without
        ``bind``.

        >>> await node.publish("orders.eu.created", {"id": 7})
        2
        """
        check_subject(subject)
        packed, raw = pack(payload)
        if len(packed) > PAYLOAD_BYTES:
            text = f"payload of {len(packed)} bytes is over the limit of {PAYLOAD_BYTES}"
            raise error_of("PAYLOAD_TOO_LARGE", text)
        content, deadline = Content(raw, subject, packed, check_headers(headers)), self._deadline(timeout)
        await self._started(deadline)
        if self._driver.address is None:
            relay = await self._relaying_peer()
            reply, _ = await self._ask(
                relay, RELAY, content.encode(), True, deadline, headers=content.headers
            )
            return Fields(reply, "unknown").number()
        sent: Future[int] = Future()
        offer = Offer(self.id, content, time.monotonic(), deadline, partial(_settle, sent))
        self._driver.do(lambda mesh, now: self._driver.publishing.publisher.publish(offer))
        return await self._runtime.wait(sent)

    def subscribe(
        self,
        pattern: str,
        *,
        group: str = "",
        echo: bool = False,
        on_slow: OnSlow = "drop_oldest",
        limit: int = 10_000,
        wait: float = 1.0,
        timeout: float | None = None,
    ) -> Subscription:
        """Subscribes to a pattern, in which ``*`` matches one word and a final ``>`` one or more.

        :param group: a queue group; each message goes to one of its subscriptions
        :param echo: also receive the messages that this node publishes
        :param on_slow: what happens when ``limit`` messages, or 64 MiB, are queued: ``drop_oldest``;
            ``keep_latest`` per subject; ``fail`` with `Gone`; or ``block`` each publisher for up to ``wait``
            seconds
        :param timeout: stop iterating after this many seconds without a message

        >>> async with node.subscribe("orders.>") as orders:
        ...     async for order in orders:
        ...         print(order.subject, order.payload)
        """
        check_pattern(pattern)
        if on_slow not in get_args(OnSlow):
            raise ValueError(f"on_slow must be one of {get_args(OnSlow)}, not {on_slow!r}")
        if not (0 < limit < 1 << 32 and 0 <= wait <= 86_400 and len(group.encode()) <= 255):
            raise ValueError("limit must be at least 1, wait 0 to 86400 seconds, and group at most 255 bytes")
        return Subscription(self, Inbox(pattern, group, echo, on_slow, wait, int(limit)), timeout)

    async def _relaying_peer(self) -> str:
        """Returns the relay peer. It stays the same while it is connected, to preserve message order."""
        able = [peer.id for peer in self.peers() if LABEL in peer.labels]
        if not able:
            problems = await self._look(Mesh.problems) or "its peers run an earlier release"
            raise error_of("NODE_NOT_FOUND", f"no peer can publish for this node ({problems})")
        if self._relay not in able:
            self._relay = able[0]
        return self._relay

    async def _started(self, deadline: float) -> None:
        """Waits for the initial links, so that the first messages can reach their subscribers."""
        while self._is_starting and time.monotonic() < deadline:
            await self._runtime.signal().wait(0.005)
            self._is_starting = await self._look(lambda mesh: mesh.is_starting(time.monotonic()))

    # Peers

    def peers(self) -> list[Peer]:
        """Returns the nodes that have joined.

        >>> [peer.id for peer in node.peers()]
        ['n1', 'n2', 'n3']
        """
        return list(self._peers.values())

    async def wait_for(self, to: To, *, timeout: float | None = None) -> Peer:
        """Waits until a node with this id, or with these labels, has joined.

        >>> (await node.wait_for({"role": "math"}, timeout=10)).id
        'adder'
        """
        deadline = self._deadline(timeout)
        while True:
            changed = self._runtime.signal()
            self._waiting.add(changed)
            try:
                found = next((peer for peer in self.peers() if fits(peer, to)), None)
                if found:
                    return found
                if not await changed.wait(max(0, deadline - time.monotonic())):
                    raise (await self._look(lambda mesh: [mesh.missing(to)]))[0]
            finally:
                self._waiting.discard(changed)

    def _changed(self, peers: dict[str, Peer]) -> None:
        self._peers = dict(sorted(peers.items()))
        for changed in list(self._waiting):
            changed.set()

    async def counters(self) -> dict[str, int]:
        """Returns the number of dropped, refused and lost messages, by cause."""
        dropped = Counter(publications_dropped=self._driver.publishing.publisher.dropped)
        return dict(await self._look(lambda mesh: mesh.counters + self._handlers.counters + dropped))

    # Internals used by the store and the log

    def _deadline(self, timeout: float | None) -> float:
        return time.monotonic() + (self.timeout if timeout is None else timeout)

    def _avoid(self, peer: Peer, seconds: float) -> None:
        now = time.monotonic()
        kept = {incarnation: until for incarnation, until in self._avoided.items() if until > now}
        self._avoided = {**kept, peer.incarnation: now + seconds}

    def _avoids(self, peer: Peer) -> bool:
        return self._avoided.get(peer.incarnation, 0.0) > time.monotonic()

    async def _ask(
        self,
        to: To,
        subject: str,
        payload: bytes,
        raw: bool,
        deadline: float,
        *,
        tick: bool = False,
        grace: float = 0.0,
        headers: Mapping[str, str] = MappingProxyType({}),
    ) -> tuple[bytes, bool]:
        future: Future[tuple[bytes, bool]] = Future()
        done = partial(_settle, future)
        self._send(Call(to, subject, payload, raw, deadline, done, tick, grace, headers=headers))
        return await self._runtime.wait(future)

    def _send(self, call: Call) -> None:
        self._driver.do(lambda mesh, now: mesh.call(call, now))

    async def _look(self, at: Callable[[Mesh], Any]) -> Any:
        """Calls ``at`` with the node's state on the node's thread, and returns its result."""
        future: Future[Any] = Future()
        self._driver.do(lambda mesh, now: _settle(future, at(mesh)))
        return await self._runtime.wait(future)

    def _reply(self, message: Message, answer: Answer) -> None:
        with contextlib.suppress(Error):  # The node was closed, which the peer detects.
            self._driver.do(lambda mesh, now: mesh.reply(message, answer, now))


def _settle(future: Future[T], result: T | Error) -> None:
    try:
        if isinstance(result, Error):
            future.set_exception(result)
        else:
            future.set_result(result)
    except InvalidStateError:
        pass  # The caller was cancelled.


def _check_settings(
    name: str,
    addresses: list[str],
    keys: Keys | None,
    allow: Mapping[str, str] | None,
    bind: str | None,
) -> None:
    if not 1 <= len(name) <= 64 or not all(
        char.isascii() and (char.isalnum() or char in "-_.") for char in name
    ):
        raise ValueError(f"invalid node name {name!r}: use 1 to 64 letters, digits, '-', '_' or '.'")
    for address in addresses:
        place, _, key = address.partition("#")
        if not is_address(address):
            raise error_of("INVALID_ADDRESS", f"invalid address {address!r}")
        if key and keys is None:
            raise error_of("INVALID_ADDRESS", f"{place} has a key, so this node needs `keys` as well")
        if keys and not key:
            raise error_of("INVALID_ADDRESS", f"{place} has no public key: use the form {place}#KEY")
    if bind and keys and allow is None:
        raise ValueError("a node that listens with keys needs `allow`: the public keys that may connect")
