"""Shell: a node's sockets, and the single thread that owns them and the `Mesh`.

It is a daemon thread, so a program can exit without closing its nodes. Other threads communicate with it
through `Driver.do`.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import logging
import os
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Mapping
from typing import Any, Callable

import zmq
from zmq.utils.monitor import parse_monitor_message

from ._link import Identity, Link, Message, Peer, Sent, Target
from ._mesh import Mesh
from ._publishing import Publishing, announced
from .errors import error_of
from .keys import Keys

_LOG = logging.getLogger("zmesh")
_QUEUED_FRAMES = 1_000
_FRAME_BYTES = 16 << 20
_ANOTHER = "start another node"
_UP = zmq.EVENT_HANDSHAKE_SUCCEEDED
_DOWN: dict[int, str] = {
    zmq.EVENT_DISCONNECTED: "the connection was lost",
    zmq.EVENT_CLOSED: "nothing is listening at this address",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "the node closed the connection during the handshake",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "the handshake failed: check the public key after #",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "this node's key is not allowed: see `zmesh key allow`",
}


class Driver:
    """Runs a `Mesh`. All methods except those of `Wire` are thread-safe."""

    def __init__(
        self,
        *,
        mesh: str,
        node_id: str,
        incarnation: int,
        bind: str | None,
        advertise: str | None,
        connect: list[str],
        labels: Mapping[str, str],
        keys: Keys | None,
        allow: Mapping[str, str] | None,
        deliver: Callable[[Message], None],
        changed: Callable[[dict[str, Peer]], None],
        ping_interval: float,
        silence: float,
    ) -> None:
        self._to_handlers, self._changed = deliver, changed
        self._keys = keys
        self._context = zmq.Context()
        self._poller = zmq.Poller()
        self._sockets: dict[Any, Link] = {}
        self._monitors: dict[Any, Link] = {}
        self._numbers = itertools.count(1)
        self._prefix = b"z\x01" + incarnation.to_bytes(8, "little")
        self._actions: deque[Callable[[Mesh, float], None]] = deque()
        self._lock = threading.Lock()
        self._process = os.getpid()
        self._rung = False
        self._bell, self._ear = socket.socketpair()
        for end in (self._bell, self._ear):
            end.setblocking(False)
        self._poller.register(self._ear, zmq.POLLIN)
        self._listener: zmq.Socket[bytes] | None = None
        self._gate: zmq.Socket[bytes] | None = None
        self.address: str | None = None
        if bind:
            try:
                self.address = advertise or self._bind(bind)
            except zmq.ZMQError as error:
                self._context.destroy(linger=0)
                raise error_of("BIND_FAILED", f"cannot bind {bind}: {error}") from error
        labels = {**labels, **announced(incarnation)}
        me = Identity(mesh, node_id, incarnation, self.address, labels)
        now = time.monotonic()
        self._mesh = Mesh(
            me,
            self,
            connect,
            now=now,
            ping_interval=ping_interval,
            silence=silence,
            allow=allow if keys else None,
            changed=self._peers_changed,
        )
        self.publishing = Publishing(self._mesh, Peer(node_id, incarnation, self.address, labels), now)
        self.is_open = True
        self._thread = threading.Thread(target=self._run, name=f"zmesh {node_id}", daemon=True)
        self._thread.start()
        _RUNNING.add(self)

    def do(self, action: Callable[[Mesh, float], None]) -> None:
        """Runs ``action`` on the node's thread."""
        if self._process != os.getpid():
            raise error_of(
                "SHUTTING_DOWN", "the node belongs to the parent process of a fork", next_step=_ANOTHER
            )
        with self._lock:
            if not self.is_open:
                raise error_of("SHUTTING_DOWN", "the node is closed", next_step=_ANOTHER)
            self._actions.append(action)
        if not self._rung:
            self._ring()

    def _ring(self) -> None:
        self._rung = True
        with contextlib.suppress(OSError):  # The thread has already exited.
            self._bell.send(b"\0")

    def close(self, timeout: float = 2.0) -> None:
        """Sends `Goodbye` to all peers and stops the thread."""
        _RUNNING.discard(self)
        with self._lock:
            self.is_open = False
        if self._process == os.getpid():
            self._ring()
            if threading.current_thread() is not self._thread:
                self._thread.join(timeout)

    # Event loop

    def _run(self) -> None:
        mesh = self._mesh
        try:
            while self.is_open:
                wake = self._tick()
                timeout = max(0, int((wake - time.monotonic()) * 1000) + 1)
                for ready, _ in self._poller.poll(timeout):
                    try:
                        self._serve(ready)
                    except Exception:  # One bad message must not stop the node.
                        _LOG.exception("a message was dropped; this is a bug in zmesh")
                self._act()
        finally:
            with self._lock:  # Refuse further actions, which would never run.
                self.is_open = False
            self._act()
            self.publishing.close()
            mesh.close(time.monotonic())
            self._act()
            self._context.destroy(linger=200)
            self._bell.close()
            self._ear.close()

    def _tick(self) -> float:
        try:
            now = time.monotonic()
            return min(self.publishing.tick(now), self._mesh.tick(now))
        except Exception:
            _LOG.exception("a timer failed; this is a bug in zmesh")
            return time.monotonic() + 1

    def _peers_changed(self, peers: dict[str, Peer]) -> None:
        self.publishing.linked(peers, time.monotonic())
        self._changed(peers)

    def deliver(self, message: Message) -> None:
        """Dispatches a message to pub/sub or to the handlers."""
        if message.subject.startswith("_"):
            self.publishing.deliver(message, time.monotonic())
        else:
            self._to_handlers(message)

    def _act(self) -> None:
        while self._actions:
            try:
                self._actions.popleft()(self._mesh, time.monotonic())
            except Exception:
                _LOG.exception("an operation failed; this is a bug in zmesh")

    def _serve(self, ready: Any) -> None:
        if ready == self._ear.fileno():
            with contextlib.suppress(OSError):
                self._ear.recv(4096)
            # Reset after `recv` and before the actions run, so that a later caller wakes the thread again.
            self._rung = False
        elif ready is self._gate:
            self._admit()
        elif ready in self._monitors:
            self._observe(ready, self._monitors[ready])
        else:
            self._receive(ready)

    def _receive(self, ready: zmq.Socket[bytes]) -> None:
        for _ in range(100):  # Bounded, so that other sockets are not starved.
            if ready is not self._listener and ready not in self._sockets:
                return
            try:
                frames = ready.recv_multipart(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return
            now = time.monotonic()
            if ready is not self._listener:
                if len(frames) == 1:
                    self._mesh.received(self._sockets[ready], frames[0].bytes, now)
            elif len(frames) == 2 and len(frames[0].bytes) == 16 and frames[0].bytes[:2] == b"z\x01":
                identity = frames[1].get("User-Id") if self._gate else None
                self._mesh.received_by_listener(
                    frames[0].bytes, str(identity) if identity else None, frames[1].bytes, now
                )

    def _observe(self, monitor: Any, link: Link) -> None:
        now = time.monotonic()
        while monitor in self._monitors:
            try:
                event = parse_monitor_message(monitor.recv_multipart(zmq.NOBLOCK))["event"]
            except zmq.Again:
                return
            if event == _UP:
                self._mesh.connected(link, now)
            elif event in _DOWN:
                self._receive(link.key)  # Process messages received before the disconnect.
                self._mesh.lost(link, now, _DOWN[event])

    # Listener

    def _bind(self, address: str) -> str:
        listener = self._listener = self._socket(zmq.ROUTER, "[" in address)
        listener.router_mandatory = True
        if self._keys:
            # libzmq accepts any key unless the program runs a ZAP handler (ZeroMQ RFC 27).
            gate = self._gate = self._context.socket(zmq.REP)
            gate.bind("inproc://zeromq.zap.01")
            self._poller.register(gate, zmq.POLLIN)
            listener.curve_server = True
            listener.curve_secretkey = self._keys.secret
            listener.zap_domain = b"zmesh"
        listener.bind(address)
        self._poller.register(listener, zmq.POLLIN)
        bound = listener.getsockopt_string(zmq.LAST_ENDPOINT)
        return f"{bound}#{self._keys.public.hex()}" if self._keys else bound

    def _admit(self) -> None:
        """Authenticates a connection's key. The node id that it may use is checked in the handshake."""
        assert self._gate is not None
        request = self._gate.recv_multipart()
        key = request[6].hex().encode() if len(request) > 6 and request[5] == b"CURVE" else b""
        known = self._mesh.admits(None, key.decode())
        verdict = [b"200", b"OK", key] if known else [b"400", b"key not allowed", b""]
        self._gate.send_multipart([b"1.0", request[1], *verdict, b""])

    # The `Wire` implementation

    def _socket(self, kind: int, ipv6: bool) -> zmq.Socket[bytes]:
        made = self._context.socket(kind)
        made.linger = 200
        made.sndhwm = made.rcvhwm = _QUEUED_FRAMES
        made.maxmsgsize = _FRAME_BYTES
        made.ipv6 = ipv6
        return made

    def dial(self, target: Target, now: float) -> Link:
        """Opens a new socket for the connection, because a routing id is valid for only one connection."""
        address, _, key = target.address.partition("#")
        # A host name may resolve to, or listen on, only IPv4 or only IPv6, so attempts alternate.
        dealer = self._socket(zmq.DEALER, "[" in address or target.tries % 2 == 1)
        dealer.reconnect_ivl = -1
        dealer.routing_id = self._prefix + next(self._numbers).to_bytes(6, "little")
        link = Link(target, dealer, now)
        if key and self._keys:
            dealer.curve_serverkey = bytes.fromhex(key)
            dealer.curve_publickey = self._keys.public
            dealer.curve_secretkey = self._keys.secret
        monitor = dealer.get_monitor_socket(_UP | sum(_DOWN))
        self._sockets[dealer], self._monitors[monitor] = link, link
        self._poller.register(dealer, zmq.POLLIN)
        self._poller.register(monitor, zmq.POLLIN)
        try:
            dealer.connect(address)
        except zmq.ZMQError as error:
            target.problem = str(error)
        return link

    def hang_up(self, link: Link) -> None:
        """Closes the socket of a dialed link."""
        dealer = link.key
        if self._sockets.pop(dealer, None):
            monitor = next(monitor for monitor, of in self._monitors.items() if of is link)
            del self._monitors[monitor]
            self._poller.unregister(monitor)
            self._poller.unregister(dealer)
            dealer.disable_monitor()
            dealer.close()

    def send(self, link: Link, frame: bytes) -> Sent:
        """Queues a frame."""
        try:
            if link.target:
                link.key.send(frame, zmq.NOBLOCK)
            elif self._listener:
                self._listener.send_multipart([link.key, frame], zmq.NOBLOCK)
            return Sent.QUEUED
        except zmq.Again:
            return Sent.FULL
        except zmq.ZMQError:
            return Sent.GONE


_RUNNING: weakref.WeakSet[Driver] = weakref.WeakSet()


@atexit.register
def _say_goodbye() -> None:
    for driver in list(_RUNNING):
        driver.close(timeout=0.5)
