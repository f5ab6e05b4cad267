"""Random scenarios with push consumers and timers. Each yields what a client sees.

They wait for events, and check only that those are not early. So a slow machine changes nothing.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

from comparison import content
from servers import eventually
from wire import Connection, Json, Message, delivery
from workload import HOUR

MILLISECOND = 1_000_000
# For the rounding of times, and the differences between the clocks of members.
TOLERANCE = 0.05


def seen(message: Message) -> Json:
    return content(message) | delivery(message) | {"subject": message.subject}


class Scenario(ExitStack):
    """It has a stream of its own, so that all can run concurrently."""

    def __init__(self, ports: list[int], seed: int) -> None:
        super().__init__()
        self.rng, self.name = random.Random(seed), f"T{seed}"
        self.client, self.subscriber = (
            self.enter_context(Connection(ports[it % len(ports)], 30)) for it in (seed, seed + 1)
        )

    def create(self, stream: Json, consumer: Json) -> None:
        name = self.name
        self.client.succeed(f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.*"]} | stream)
        config = {"durable_name": "C", "ack_policy": "explicit", "ack_wait": HOUR} | consumer
        config["deliver_subject"] = f"out.{name}"
        self.client.succeed(f"CONSUMER.CREATE.{name}.C", {"stream_name": name, "config": config})

    def publish(self, word: str, headers: Json | None = None) -> Json:
        return self.client.request(f"{self.name}.{word}", self.rng.randbytes(4).hex(), headers).json()

    def subscribe(self, pending: int) -> None:
        """Waits for the count first, which nats-server updates after its reply to a publisher."""
        info = f"CONSUMER.INFO.{self.name}.C"
        eventually("the consumer's count", lambda: self.client.succeed(info)["num_pending"] == pending)
        self.subscriber.subscribe(f"out.{self.name}")

    def state(self) -> Any:
        return self.client.succeed(f"STREAM.INFO.{self.name}", {"subjects_filter": ">"})["state"]

    def verdicts(self) -> Iterator[object]:
        """Each verdict makes room for one delivery: the next message, or the rejected one."""
        window, words = self.rng.randint(1, 4), self.rng.choices("aab", k=20)
        word = self.rng.choice("a*")
        config = {"filter_subject": f"{self.name}.{word}", "headers_only": self.rng.random() < 0.3}
        retention = self.rng.choice(["limits", "interest", "workqueue"])
        self.create({"retention": retention}, config | {"max_ack_pending": window})
        yield from map(self.publish, words)
        left = sum(word in (it, "*") for it in words)
        self.subscribe(left)
        held: list[Message] = []
        earliest = 0.0
        while left:
            while len(held) < min(window, left):
                held.append(self.subscriber.receive())
                yield seen(held[-1])
            assert time.monotonic() > earliest - TOLERANCE
            delay = self.rng.randint(100, 200)
            delayed = f'-NAK {{"delay":{delay * MILLISECOND}}}'
            verdict = self.rng.choice(["+ACK", "+ACK", "+ACK", "+TERM", "-NAK", delayed])
            earliest = time.monotonic() + delay / 1000 * (verdict == delayed)
            yield content(self.client.request(held.pop(self.rng.randrange(len(held))).reply, verdict))
            left -= verdict.startswith("+")

    def redeliveries(self) -> Iterator[object]:
        """A message that nobody acknowledges returns until it has no attempt left."""
        waits = [self.rng.randint(150, 400) * MILLISECOND for _ in range(self.rng.randint(1, 2))]
        attempts = self.rng.randint(3, 4)
        timing: Json = {"backoff": waits} if waits[1:] else {"ack_wait": waits[0]}
        self.create({}, timing | {"max_deliver": attempts})
        yield self.publish("a")
        earliest = time.monotonic()
        self.subscribe(1)
        for attempt in range(attempts):
            yield seen(self.subscriber.receive())
            assert time.monotonic() > earliest - TOLERANCE
            earliest += waits[min(attempt, len(waits) - 1)] / 1e9
        info = f"CONSUMER.INFO.{self.name}.C"
        eventually("the last attempt", lambda: not self.client.succeed(info)["num_ack_pending"])
        yield self.publish("b")
        yield seen(self.subscriber.receive())

    def expiry(self) -> Iterator[object]:
        """A consumer gets only the messages that outlast their TTL and the stream's `max_age`."""
        age = self.rng.choice([0, 1000 * MILLISECOND])
        self.create({"max_age": age, "allow_msg_ttl": True}, {})
        ttls = [*self.rng.choices(["", "1s", "never"], k=10), "never", "" if age else "1s"]
        for ttl in ttls:
            earliest = time.monotonic() + 1
            yield self.publish(self.rng.choice("abc"), {"Nats-TTL": ttl} if ttl else None)
        kept = ttls.count("never") + (0 if age else ttls.count(""))
        eventually("the expiry", lambda: self.state()["messages"] <= kept)
        assert time.monotonic() > earliest - TOLERANCE
        yield {name: it for name, it in self.state().items() if it and not name.endswith("_ts")}
        self.subscribe(kept)
        for _ in range(kept):
            yield seen(self.subscriber.receive())


def transcript(ports: list[int], seed: int) -> list[object]:
    with Scenario(ports, seed) as it:
        return list([it.verdicts, it.redeliveries, it.verdicts, it.expiry][seed % 4]())
