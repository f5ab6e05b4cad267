"""Link handling without sockets, on a simulated clock."""

from __future__ import annotations

import struct
from typing import Any

import zmesh
from zmesh._envelope import PART, Envelope, Kind, decode, parts, write
from zmesh._link import Call, Identity, Link, Message, Sent, Target, is_address
from zmesh._mesh import Mesh

HERE, THERE = 0x1111, 0x2222


class World:
    """A node that has dialed a peer, which the test simulates."""

    def __init__(self, **settings: Any) -> None:
        self.now = 100.0
        self.sent: list[Envelope] = []
        self.frames: list[bytes] = []
        self.dialed: list[Link] = []
        self.hung_up: list[Link] = []
        self.delivered: list[Message] = []
        self.peers: list[str] = []
        self.gone: Link | None = None
        me = Identity("zmesh", "here", HERE, None, {})
        changed = {"changed": lambda peers: setattr(self, "peers", sorted(peers))}
        times = {"now": self.now, "ping_interval": 1.0, "silence": 10.0}
        addresses = settings.pop("addresses", ["tcp://there:1"])
        self.mesh = Mesh(me, self, addresses, **{**times, **changed, **settings})
        self.mesh.tick(self.now)

    # The `Wire` implementation.

    def send(self, link: Link, frame: bytes) -> Sent:
        if link is self.gone:
            return Sent.GONE
        self.frames.append(frame)
        if not frame.startswith(PART):
            self.sent.extend(decode(frame))
        return Sent.QUEUED

    def dial(self, target: Target, now: float) -> Link:
        self.dialed.append(Link(target, len(self.dialed), now))
        return self.dialed[-1]

    def hang_up(self, link: Link) -> None:
        self.hung_up.append(link)

    def deliver(self, message: Message) -> None:
        self.delivered.append(message)

    # Test actions.

    def pass_time(self, seconds: float, step: float = 0.25) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + step)
            self.mesh.tick(self.now)

    def receive(self, kind: Kind, fields: list[Any] | None = None, sender: int = THERE, **more: Any) -> None:
        payload = b"" if fields is None else write(fields)
        envelope = Envelope(kind, sender, HERE, sent_at=int(self.now * 1000), payload=payload, **more)
        self.mesh.received(self.dialed[-1], envelope.encode(), self.now)

    def join(self, sender: int = THERE, labels: dict[str, str] | None = None, revision: int = 1) -> None:
        self.mesh.connected(self.dialed[-1], self.now)
        handshake = [
            1,
            "zmesh",
            "there",
            sender,
            "tcp://there:1",
            labels or {},
            revision,
            1,
            "of a later version",
        ]
        self.receive(Kind.WELCOME, handshake, sender)

    def request(self, timeout: float = 5.0) -> list[Any]:
        answers: list[Any] = []
        done = answers.append
        self.mesh.call(Call("there", "a", b"\xc0", False, self.now + timeout, done), self.now)
        return answers

    def kinds(self) -> list[Kind]:
        kinds, self.sent = [envelope.kind for envelope in self.sent], []
        return kinds


def code(answer: zmesh.Error | tuple[bytes, bool]) -> str:
    assert isinstance(answer, zmesh.Error)
    return answer.code


def test_handshake_is_repeated_until_it_is_answered() -> None:
    """Requests made in the meantime are sent once the handshake completes."""
    world = World()
    world.mesh.connected(world.dialed[0], world.now)
    early = world.request()
    world.pass_time(2.5)
    assert world.kinds() == [Kind.HELLO] * 3 and [code(answer) for answer in early] == ["NODE_NOT_FOUND"]
    world = World()
    early = world.request()
    world.join()
    assert world.peers == ["there"] and world.kinds() == [Kind.HELLO, Kind.REQUEST] and not early


def test_silent_peer_is_lost_with_its_requests() -> None:
    """The peer is lost at the ghost timeout, and redialed immediately."""
    world = World()
    world.join()
    answers = world.request(timeout=60)
    world.pass_time(9.9)
    assert world.peers == ["there"] and not answers
    world.pass_time(0.5)
    assert [code(answer) for answer in answers] == ["PEER_LOST"] and world.peers == []
    world.pass_time(0.5)
    assert len(world.hung_up) == 1 and len(world.dialed) == 2


def test_large_reply_may_take_longer_than_the_ghost_timeout() -> None:
    world = World()
    world.join()
    answers = world.request(timeout=60.0)
    request = next(sent.request for sent in world.sent if sent.kind is Kind.REQUEST)
    reply = Envelope(Kind.REPLY, THERE, HERE, request=request, payload=write("x" * 90_000)).encode()
    frames = list(parts(reply))
    assert [len(frame) for frame in frames] == [12 + 32_768, 12 + 32_768, 12 + len(reply) - 65_536]
    for frame in frames:
        assert not answers
        world.pass_time(8.0)
        world.mesh.received(world.dialed[-1], frame, world.now)
    assert answers == [(write("x" * 90_000), False)]
    # Parts without a first part are ignored, and an oversized envelope is refused immediately.
    world.mesh.received(world.dialed[-1], frames[1], world.now)
    world.mesh.received(world.dialed[-1], PART + struct.pack("<II", 1 << 30, 0) + b"x", world.now)
    assert world.mesh.counters["malformed"] == 1


def test_large_request_is_sent_in_parts_if_the_peer_requests_them() -> None:
    for labels in ({}, {"_parts": "1"}):
        world = World()
        world.join(labels=labels)
        world.frames.clear()
        payload = write("x" * 90_000)
        call = Call("there", "a", payload, False, world.now + 5.0, lambda answer: None)
        world.mesh.call(call, world.now)
        assert len(world.frames) == (3 if labels else 1)
        whole = b"".join(frame[12:] for frame in world.frames) if labels else world.frames[0]
        assert next(decode(whole)).payload == payload


def test_peer_is_not_blamed_for_a_pause_of_this_process() -> None:
    """For example, the machine was suspended or the process was stopped."""
    world = World()
    world.join()
    world.pass_time(3600, step=3600)
    assert world.peers == ["there"]
    world.pass_time(11)
    assert world.peers == []


def test_pings_keep_the_interval_and_show_lost_labels() -> None:
    """A pong with a newer label revision triggers a new handshake."""
    world = World()
    world.join()
    world.kinds()
    world.pass_time(3)
    assert world.kinds() == [Kind.PING] * 3
    world.receive(Kind.PONG, [3, 1])
    assert world.kinds() == []
    world.receive(Kind.PONG, [3, 2])
    assert world.kinds() == [Kind.HELLO]
    world.join(labels={"role": "x"}, revision=2)
    world.receive(Kind.LABELS, [1, {"role": "old"}])
    assert dict(world.mesh.peers()["there"].labels) == {"role": "x"}


def test_two_addresses_of_one_node_make_one_link() -> None:
    """Otherwise each handshake would make the listener close the other link."""
    world = World()
    world.mesh.targets["tcp://also-there:1"] = Target("tcp://also-there:1", given=True)
    world.join()
    world.mesh.tick(world.now)
    world.join()
    assert world.hung_up == world.dialed[:1] and world.peers == ["there"]
    for _ in range(20):
        world.receive(Kind.PONG, [1, 1])
        world.pass_time(5)
    assert len(world.dialed) == 2
    world.mesh.lost(world.dialed[1], world.now, "it died")
    world.pass_time(5)
    assert {link.target.address for link in world.dialed[2:] if link.target} == set(world.mesh.targets)


def test_requests_of_a_restarted_peer_are_lost() -> None:
    """The peer repeats the handshake on the same link, with a new incarnation."""
    world = World()
    world.join()
    answers = world.request()
    world.receive(Kind.HELLO_AGAIN)
    world.join(sender=0x3333)
    assert [code(answer) for answer in answers] == ["PEER_LOST"]


def test_request_to_any_finds_another_when_a_link_is_gone() -> None:
    world = World(addresses=["tcp://there:1", "tcp://elsewhere:1"])
    for link, name, incarnation in zip(world.dialed, ("there", "elsewhere"), (THERE, 0x3333)):
        world.mesh.connected(link, world.now)
        handshake = [1, "zmesh", name, incarnation, f"tcp://{name}:1", {"role": "w"}]
        welcome = Envelope(Kind.WELCOME, incarnation, HERE, payload=write(handshake))
        world.mesh.received(link, welcome.encode(), world.now)
    assert world.peers == ["elsewhere", "there"]
    world.gone = world.dialed[0]
    answers: list[Any] = []
    for _ in range(2):
        call = Call({"role": "w"}, "a", b"\xc0", False, world.now + 5.0, answers.append)
        world.mesh.call(call, world.now)
    assert answers == []
    assert world.kinds().count(Kind.REQUEST) == 2


def test_request_to_any_finds_another_when_one_stops() -> None:
    world = World(addresses=["tcp://there:1", "tcp://elsewhere:1"])
    peers = dict(zip((THERE, 0x3333), world.dialed))
    for incarnation, link in peers.items():
        world.mesh.connected(link, world.now)
        handshake = [1, "zmesh", f"n{incarnation}", incarnation, None, {"role": "w"}]
        welcome = Envelope(Kind.WELCOME, incarnation, HERE, payload=write(handshake))
        world.mesh.received(link, welcome.encode(), world.now)
    answers: list[Any] = []
    world.mesh.call(Call({"role": "w"}, "a", b"\xc0", False, world.now + 5.0, answers.append), world.now)
    asked = []
    for _ in peers:
        assert not answers
        request = world.sent[-1]
        asked.append((request.to, request.payload))
        stops = Envelope(Kind.ERROR, request.to, HERE, request=request.request, code=9)
        world.mesh.received(peers[request.to], stops.encode(), world.now)
    assert sorted(asked) == [(THERE, b"\xc0"), (0x3333, b"\xc0")]
    assert [code(answer) for answer in answers] == ["SHUTTING_DOWN"]


def test_refusal_determines_the_redial_delay() -> None:
    """A mesh mismatch is never retried; a duplicate id is retried soon."""
    for reason, again in (("Cluster", False), ("DuplicateId", True), ("Stopping", True), ("Key", False)):
        world = World()
        world.mesh.connected(world.dialed[0], world.now)
        world.receive(Kind.REFUSE, [reason])
        world.pass_time(5)
        assert (len(world.dialed) > 1) == again, reason
        assert world.mesh.problems()


def test_only_valid_messages_for_this_node_are_delivered() -> None:
    """Other messages get an error reply, or are dropped and counted."""
    world = World()
    world.receive(Kind.TICK, subject="early")
    world.join()
    world.kinds()
    world.receive(Kind.REQUEST, request=1, subject="a", time_left=100)
    world.receive(Kind.REQUEST, request=2, subject="_system")
    world.receive(Kind.REQUEST, request=3, subject="a", sender=0x3333)
    world.receive(Kind.REPLY, request=4)
    world.now += 10
    late = Envelope(
        Kind.REQUEST, THERE, HERE, request=5, subject="a", time_left=50, sent_at=int(world.now * 1000) - 90
    )
    world.mesh.received(world.dialed[0], late.encode(), world.now)
    assert [message.request for message in world.delivered] == [1]
    assert [(envelope.request, envelope.code) for envelope in world.sent] == [(2, 1), (5, 3)]
    assert world.mesh.counters["not_joined"] == 2 and world.mesh.counters["late_replies"] == 1


def test_malformed_system_messages_are_tolerated() -> None:
    """Each field is corrupted in turn: the message is dropped or accepted, and the peer rejoins."""
    odd: list[Any] = [None, -1, 0, 2**64 - 1, "", "a b", b"\xff", [], [[]], {}, {1: "a"}, 1.5, [[1, 2]]]
    handshake = [1, "zmesh", "there", THERE, None, {"a": "b"}, 1]
    sound: dict[Kind, list[Any]] = {
        Kind.HELLO: handshake,
        Kind.WELCOME: handshake,
        Kind.REFUSE: ["Capacity"],
        Kind.PING: [1, 1, 1],
        Kind.PONG: [1, 1, 1],
        Kind.LABELS: [2, {"a": "b"}],
        Kind.PEERS: [[["other", 5, "tcp://other:1"]]],
    }
    for kind, fields in sound.items():
        for position in range(len(fields)):
            for value in [*odd, *([[[value, value, value]] for value in odd] if kind is Kind.PEERS else [])]:
                payload = write([*fields[:position], value, *fields[position + 1 :]])
                frame = Envelope(kind, THERE, HERE, payload=payload).encode()
                world = World()
                world.join()
                world.mesh.received(world.dialed[-1], frame, world.now)
                world.mesh.received_by_listener(bytes(16), None, frame, world.now)
                world.pass_time(40, step=5)
                world.join()
                assert world.peers == ["there"], (kind, position, value)
                assert all(is_address(address) for address in world.mesh.targets)
