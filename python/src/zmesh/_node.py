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

from ._driver import Driver
from ._envelope import PAYLOAD_BYTES, check_headers, check_pattern, check_subject, pack, unpack
from ._handlers import Answer, Handler, Handlers
from ._link import Call, Message, Peer, To, fits, is_address
from ._log import Log
from ._mesh import Mesh
from ._publisher import LABEL, Content, Offer
from ._publishing import RELAY
from ._runtime import Loop, Runtime, Signal
from ._service import Service
from ._store import Store
from ._subscriber import Inbox, OnSlow
from ._subscription import Subscription
from ._wire import Fields
from .errors import Error, error_of
from .keys import Keys

DEFAULT_ADDRESSES = ("tcp://127.0.0.1:7700", "tcp://127.0.0.1:7701", "tcp://127.0.0.1:7702")
H = TypeVar("H", bound=Handler)
T = TypeVar("T")


class Node:
    """A node of the mesh: it sends requests and ticks, and answers those of others.

    ``connect`` has the addresses of one or several nodes; the others are learned from them. With
    ``bind`` others can connect to this node, too. Links are made, kept and made again by a thread of
    the node's own, which does not keep the program from ending.

    :param name: its name, unique in the mesh; one at random if it is missing
    :param connect: addresses such as ``tcp://10.0.0.1:7700``, with ``#KEY`` behind it if that node has
        keys. Without ``connect`` and ``bind`` these are ports 7700 to 7702 of this machine
    :param bind: address to listen on, such as ``tcp://127.0.0.1:0``
    :param advertise: where others reach it, if that is not the address of ``bind``
    :param labels: what the node says about itself, such as ``{"role": "math"}``
    :param mesh: name of the mesh; nodes of another one are refused
    :param keys: its key pair; needed where others have keys
    :param allow: who may connect: public keys in hexadecimal by the name of the node. May be changed
        while the node runs
    :param timeout: seconds that an operation may take if it does not say so itself
    :param copies: a write counts as done when all members that are in sync have it on disk, and so many
        at least; without it, when a majority has
    :param workers: threads that handlers run in; with asyncio they run in its event loop
    :param ping_interval: seconds between two signs of life; a third of the time after which the other
        nodes take one for lost, or less
    :param silence: seconds of silence after which a peer is taken for lost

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
        """Its name in the mesh."""
        self.timeout, self.copies = timeout, copies
        _check_settings(self.id, addresses, keys, allow, bind)
        self._runtime = self._new_runtime(workers)
        self._handlers = Handlers(self._runtime, self._reply)
        self.store = Store(self)
        """The key-value store."""
        self.log = Log(self)
        """The ordered, durable log."""
        self._peers: dict[str, Peer] = {}
        self._waiting: set[Signal] = set()
        self._avoided: dict[int, float] = {}
        self._relay, self._is_starting = "", True
        self._driver = Driver(
            mesh=mesh,
            node_id=self.id,
            incarnation=secrets.randbits(63) | 1,
            bind=bind,
            advertise=advertise,
            connect=addresses,
            labels=dict(labels or {}),
            keys=keys,
            allow=allow,
            deliver=self._handlers.deliver,
            changed=self._changed,
            ping_interval=ping_interval,
            silence=silence,
        )

    def _new_runtime(self, workers: int) -> Runtime:
        return Loop()

    @property
    def address(self) -> str:
        """Where others can connect, with the public key if there are keys."""
        if self._driver.address is None:
            raise error_of("INVALID_ADDRESS", "this node does not listen: start it with `bind`")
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
        """Leaves the mesh. Requests that are under way end with an error."""
        for service in self._services():
            with contextlib.suppress(Error):  # It was closed before, or belongs to the process before a fork.
                service.end_session()
        await self._runtime.call(self._driver.close)
        self._runtime.close()

    def _services(self) -> list[Service]:
        return [self.store._service, *self.log._services.values()]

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

        It is sent at most once. In the first second after the start it waits for the node to join;
        after that a missing node is an error at once.

        :param to: the name of a node, or labels: any node that has them, in turn
        :param payload: anything that MessagePack can write, a dataclass, or :class:`Raw` bytes
        :param headers: texts beside the payload, which a handler finds in ``sender.headers``. Nodes of
            earlier releases get the request without them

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
        """Sends a one-way message. That it has left is all one knows.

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
        """Sends a one-way message to every node with these labels, and returns how many there were.

        Those whose queue is full are left out.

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
        """Registers a handler; what it returns is the reply. ``*`` in a subject stands for one word.

        It gets the sender and the payload. To refuse with a code of your own raise
        :class:`HandlerError`; any other exception is answered with ``HANDLER_ERROR``.

        >>> @node.on_request("math.sum")
        ... async def total(sender, numbers):
        ...     return sum(numbers)
        """
        return self._registers(subject, True)

    def on_tick(self, subject: str) -> Callable[[H], H]:
        """Registers a handler of one-way messages.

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
        """Sends a message to whoever has subscribed to its subject, and returns how many there were.

        A node without ``bind`` has one of its peers publish for it, and so reaches others without ``bind``.

        >>> await node.publish("orders.eu.created", {"id": 7})
        2
        """
        check_subject(subject)
        packed, raw = pack(payload)
        if len(packed) > PAYLOAD_BYTES:
            text = f"the payload has {len(packed)} bytes, and may have {PAYLOAD_BYTES}"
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
        """The messages whose subject fits: ``*`` stands for one word, and a last ``>`` for one or more.

        :param group: the subscriptions of a group share the messages
        :param echo: also what this node publishes itself
        :param on_slow: what happens when ``limit`` messages, or 64 MiB, wait for the program:
            ``drop_oldest``; ``keep_latest`` of each subject; ``fail`` with `Gone`; or ``block`` each
            publisher for up to ``wait`` seconds
        :param timeout: the loop ends after so many seconds without a message

        >>> async with node.subscribe("orders.>") as orders:
        ...     async for order in orders:
        ...         print(order.subject, order.payload)
        """
        check_pattern(pattern)
        if on_slow not in get_args(OnSlow):
            raise ValueError(f"on_slow is one of {get_args(OnSlow)}, not {on_slow!r}")
        if not (0 < limit < 1 << 32 and 0 <= wait <= 86_400 and len(group.encode()) <= 255):
            raise ValueError("limit is 1 or more, wait from 0 to a day, and group up to 255 bytes")
        return Subscription(self, Inbox(pattern, group, echo, on_slow, wait, int(limit)), timeout)

    async def _relaying_peer(self) -> str:
        """The peer that publishes for this node: the same one as long as it is there, to keep the order."""
        able = [peer.id for peer in self.peers() if LABEL in peer.labels]
        if not able:
            problems = await self._look(Mesh.problems) or "its peers are of an earlier release"
            raise error_of("NODE_NOT_FOUND", f"no peer can publish for this node ({problems})")
        if self._relay not in able:
            self._relay = able[0]
        return self._relay

    async def _started(self, deadline: float) -> None:
        """Waits for the first links, so that the first messages are not for nobody."""
        while self._is_starting and time.monotonic() < deadline:
            await self._runtime.signal().wait(0.005)
            self._is_starting = await self._look(lambda mesh: mesh.is_starting(time.monotonic()))

    # Peers

    def peers(self) -> list[Peer]:
        """The nodes that have joined.

        >>> [peer.id for peer in node.peers()]
        ['n1', 'n2', 'n3']
        """
        return list(self._peers.values())

    async def wait_for(self, to: To, *, timeout: float | None = None) -> Peer:
        """Waits until a node with this name, or with these labels, has joined.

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
        """What was dropped, refused or lost, by reason."""
        dropped = Counter(publications_dropped=self._driver.publishing.publisher.dropped)
        return dict(await self._look(lambda mesh: mesh.counters + self._handlers.counters + dropped))

    # What the store and the log are built on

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
        """The result of a function that looks at the state of the node, in its thread."""
        future: Future[Any] = Future()
        self._driver.do(lambda mesh, now: _settle(future, at(mesh)))
        return await self._runtime.wait(future)

    def _reply(self, message: Message, answer: Answer) -> None:
        with contextlib.suppress(Error):  # The node was closed meanwhile, and the peer knows.
            self._driver.do(lambda mesh, now: mesh.reply(message, answer, now))


def _settle(future: Future[T], result: T | Error) -> None:
    try:
        if isinstance(result, Error):
            future.set_exception(result)
        else:
            future.set_result(result)
    except InvalidStateError:
        pass  # Whoever asked was cancelled.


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
        raise ValueError(f"{name!r} is no name of a node: it has 1 to 64 letters, digits, '-', '_' and '.'")
    for address in addresses:
        place, _, key = address.partition("#")
        if not is_address(address):
            raise error_of("INVALID_ADDRESS", f"{address!r} is no address")
        if key and keys is None:
            raise error_of("INVALID_ADDRESS", f"{place} has a key, so this node needs `keys` as well")
        if keys and not key:
            raise error_of("INVALID_ADDRESS", f"{place} lacks its public key: write it as {place}#KEY")
    if bind and keys and allow is None:
        raise ValueError(
            "a node that listens with keys needs `allow`: the public keys of those who may connect"
        )
