"""Random requests for the stream `S`. No outcome depends on a timer.

The comments name the requests that are left out, because zmesh is known to answer them differently.
"""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from typing import Any, NamedTuple

from wire import Body, Json

HOUR = 3_600_000_000_000
SUBJECTS = ["s.a", "s.b", "s.a.x", "s.a.y", "s.b.x"]
FILTERS = [*SUBJECTS, "s.>", "s.*", "s.a.*", "s.*.x", "s.none"]
FILTER_FIELDS = {"filter_subject", "filter_subjects"}
CONSUMERS = ["A", "B", "C"]
LIMITS: dict[str, Sequence[Any]] = {
    "discard": ["old", "new"],
    "max_bytes": [-1, 400, 1000],
    "max_msg_size": [-1, 90],
    "max_msgs": [-1, 4, 12],
    "max_msgs_per_subject": [-1, 1, 3],
}


class Step(NamedTuple):
    """A request. The subject `ACK.CONSUMER.SEQUENCE` stands for that of the latest such delivery."""

    subject: str
    body: Body = ""
    headers: Json | None = None

    def __str__(self) -> str:
        return " ".join(it if isinstance(it, str) else json.dumps(it) for it in self if it)


def api(method: str, body: Body = "") -> Step:
    return Step(f"$JS.API.{method}", body)


def define_consumer(name: str, config: Json, **request: Any) -> Step:
    config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": HOUR} | config
    return api(f"CONSUMER.CREATE.S.{name}", {"stream_name": "S", "config": config} | request)


class Workload:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.stream: Json = {"name": "S", "subjects": ["s.>"], "allow_direct": True}
        self.stream["retention"] = ["limits", "interest", "limits", "workqueue"][seed % 4]
        # nats-server treats a removal as an acknowledgement, which under `all` covers earlier messages.
        # So a scenario has either removals or that policy.
        self.removes = seed % 5 > 0
        # After a removal, it miscounts `last_per_subject`, and its `last` may be the removed message.
        self.keeps_all = not self.removes and self.stream["retention"] == "limits"
        if self.removes:
            self.stream |= self.some(0.8, allow_rollup_hdrs=[True]) | self.some(0.3, **LIMITS)
        self.stream |= self.some(0.1, deny_delete=[True], max_consumers=[2])
        if self.stream.get("discard") == "new" and self.stream.get("max_msgs_per_subject", 0) > 0:
            self.stream |= self.some(0.7, discard_new_per_subject=[True])
        self.last = self.messages = 0
        self.rejected_by: str | None = None
        self.consumers: Json = {}
        self.delivered: list[str] = []

    def next(self, state: Json, delivered: list[str]) -> Step:
        """Chooses a request that is likely to have an effect in the oracle's state."""
        if "error" in state["stream"]:
            return api("STREAM.CREATE.S", self.stream)
        self.stream |= {name: state["stream"]["config"][name] for name in LIMITS}
        self.last, self.messages = (state["stream"]["state"][it] for it in ("last_seq", "messages"))
        self.consumers = state["consumers"]
        # Several rejected messages return in the order of their sequences, not of their rejections.
        if self.rejected_by:
            return self.pull()
        acknowledging = [name for name, it in self.consumers.items() if it["config"]["ack_policy"] != "none"]
        self.delivered = [it for it in delivered if it.split(".")[1] in acknowledging]
        weights = {
            self.publish: 36,
            self.read: 12,
            self.remove: 8 if self.removes and self.messages else 0,
            self.update_stream: 3 if self.removes else 0,
            self.manage_consumer: 8,
            self.pull: 14 if self.consumers else 0,
            self.acknowledge: 14 if self.delivered else 0,
        }
        return self.rng.choices(list(weights), list(weights.values()))[0]()

    def some(self, chance: float, **fields: Sequence[Any]) -> Json:
        return {name: self.rng.choice(it) for name, it in fields.items() if self.rng.random() < chance}

    def sequence(self) -> int:
        return max(1, self.last + self.rng.randint(-8, 2))

    def may_purge_part(self) -> bool:
        """After a partial purge, nats-server can miscount unacknowledged and filtered messages."""
        return not any(
            it["num_ack_pending"] or (it["num_pending"] and it["config"].keys() & FILTER_FIELDS)
            for it in self.consumers.values()
        )

    def publish(self) -> Step:
        # At most one reason for a refusal: a single nats-server and a cluster check in different orders.
        name, expected = f"id{self.rng.randrange(6)}", self.rng.choice([0, self.last, self.sequence()])
        of_subject = "Nats-Expected-Last-Subject-Sequence"
        choices: list[Json] = [
            *[{"Nats-Msg-Id": name}] * 3,
            {"Nats-Expected-Last-Msg-Id": name},
            {"Nats-Expected-Last-Sequence": expected},
            {of_subject: expected},
            {of_subject: expected, f"{of_subject}-Subject": self.rng.choice(FILTERS)},
            {"Nats-Expected-Stream": self.rng.choice("ST")},
            {"Nats-Rollup": self.rng.choice(["sub", "sub", "all"])} if self.may_purge_part() else {},
            {"Mixed-Case": "Some Value"},
        ]
        headers = self.rng.choice(choices) if self.rng.random() < 0.5 else {}
        data = self.rng.randbytes(self.rng.choice([0, 2, 2, 8, 40])).hex()
        return Step(self.rng.choice(SUBJECTS), data, headers)

    def read(self) -> Step:
        pattern, sequence = self.rng.choice(FILTERS), self.sequence()
        queries: list[Json] = [{"seq": sequence}, {"last_by_subj": pattern}]
        queries += [{"seq": sequence, "next_by_subj": pattern}]
        steps = [api(method, it) for it in queries for method in ("STREAM.MSG.GET.S", "DIRECT.GET.S")]
        steps += [api(f"DIRECT.GET.S.{self.rng.choice(SUBJECTS)}"), api("CONSUMER.NAMES.S")]
        # In a new stream, nats-server lists the sequence 0 as deleted.
        steps += [api("STREAM.INFO.S", {"subjects_filter": pattern, "deleted_details": self.last > 0})]
        return self.rng.choice([*steps, api("STREAM.NAMES", {"subject": pattern})])

    def remove(self) -> Step:
        if self.rng.random() < (0.3 if self.may_purge_part() else 0.85):
            return api("STREAM.MSG.DELETE.S", {"seq": self.sequence(), "no_erase": True})
        if not self.may_purge_part():
            return api("STREAM.PURGE.S")
        # A purge beyond the end makes nats-server skip sequences.
        bounds: list[Json] = [{}, {"keep": self.rng.randint(1, 4)}, {"seq": min(self.sequence(), self.last)}]
        return api("STREAM.PURGE.S", self.rng.choice(bounds) | self.some(0.8, filter=FILTERS))

    def update_stream(self) -> Step:
        method = self.rng.choice(["UPDATE", "UPDATE", "UPDATE", "CREATE"])
        # If several limits fall together, zmesh applies that per subject first, and so keeps more.
        limit = self.rng.choice(list(LIMITS))
        return api(f"STREAM.{method}.S", self.stream | {limit: self.rng.choice(LIMITS[limit])})

    def manage_consumer(self) -> Step:
        name = self.rng.choice(CONSUMERS)
        if self.rng.random() < 0.2:
            return api(f"CONSUMER.DELETE.S.{name}")
        config = self.some(0.2, max_ack_pending=[2, 5], description=["one", "two"])
        action = self.some(0.2, action=["create", "update"])
        # The filter stays: after a change, nats-server still applies the old one to retention.
        if name in self.consumers:
            return define_consumer(name, self.consumers[name]["config"] | config, **action)
        config |= self.some(0.5, filter_subject=FILTERS) or self.some(
            0.4, filter_subjects=[self.rng.sample(SUBJECTS, 2)]
        )
        config |= self.some(0.15, max_deliver=[1, 2], headers_only=[True])
        config |= self.some(
            0.05 if self.stream["retention"] == "workqueue" else 0.35,
            ack_policy=["none"] if self.removes else ["all"],
            deliver_policy=["new", "by_start_sequence"] + ["last", "last_per_subject"] * self.keeps_all,
        )
        if config.get("deliver_policy") == "by_start_sequence":
            config["opt_start_seq"] = self.sequence()
        return define_consumer(name, config, **action)

    def pull(self) -> Step:
        name, self.rejected_by = self.rejected_by or self.rng.choice(sorted(self.consumers)), None
        # At `max_ack_pending`, nats-server does not end a request that has no expiry.
        is_limited = 0 < self.consumers[name]["config"].get("max_ack_pending", 0) < 100
        ending: Json = {"expires": 100_000_000} if is_limited else {"no_wait": True}
        return api(f"CONSUMER.MSG.NEXT.S.{name}", {"batch": self.rng.randint(1, 4)} | ending)

    def acknowledge(self) -> Step:
        verdict = self.rng.choice(["+ACK", "+ACK", "+ACK", "", "-NAK", "-NAK", "+TERM", "+WPI"])
        subject = self.rng.choice(self.delivered[-6:])
        name = subject.split(".")[1]
        # Under `all`, nats-server ignores some rejections once a redelivery has been acknowledged.
        if verdict == "-NAK" and self.consumers[name]["config"]["ack_policy"] == "all":
            verdict = "+WPI"
        self.rejected_by = name if verdict == "-NAK" else None
        return Step(subject, verdict)
