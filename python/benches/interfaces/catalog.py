"""The features with their inputs, and what each interface is compared with."""

from __future__ import annotations

from dataclasses import dataclass

from .commands import Commands, Etcdctl
from .gateways import EtcdGateway, Gateway
from .nats_clients import NatsPort, NatsPy, NatsServer
from .python import Python
from .redis_clients import RedisPort, RedisPy, Valkey
from .rust import Rust, RustPeers
from .system import System
from .workers import Celery
from .zeromq import Proxies, ZeromqPort


@dataclass(frozen=True)
class Feature:
    """An operation, which a system has as a method of this name."""

    name: str
    small: int
    large: int
    unit: str

    def __str__(self) -> str:
        return f"{self.name.replace('_', ' ')}: {self.small:,}; {self.large:,} {self.unit}"


FEATURES = [
    Feature("call", 100, 100_000, "bytes"),
    Feature("stream", 10, 10_000, "replies"),
    Feature("publish", 10, 5_000, "messages"),
    Feature("set", 500, 500_000, "bytes"),
    Feature("get", 500, 500_000, "bytes"),
    Feature("get_many", 1, 128, "keys"),
    Feature("list", 20, 20_000, "keys"),
    Feature("transaction", 1, 100, "keys"),
    Feature("watch", 10, 10_000, "changes"),
    Feature("set_beside", 5, 5_000, "watches"),
    Feature("lock", 1, 100, "locks"),
    Feature("document", 10, 10_000, "fields"),
    Feature("append", 10, 10_000, "records"),
    Feature("append_beside", 5, 5_000, "tails"),
    Feature("read", 10, 10_000, "records"),
    Feature("consume", 10, 1_000, "records"),
    Feature("enqueue", 1, 100, "jobs"),
    Feature("enqueue_many", 10, 1_000, "jobs"),
    Feature("fan_out", 10, 1_000, "jobs"),
    Feature("dump", 100, 100_000, "keys"),
    Feature("restore", 100, 100_000, "keys"),
]

INTERFACES: dict[type[System], list[type[System]]] = {
    Rust: [RustPeers],
    Python: [NatsPy, RedisPy, NatsServer, Celery],
    Commands: [Etcdctl],
    Gateway: [EtcdGateway],
    RedisPort: [Valkey],
    NatsPort: [NatsServer],
    ZeromqPort: [Proxies, RedisPy],
}
"""Each with what a user would pick instead, in order of preference."""


def peer(interface: type[System], feature: Feature) -> type[System] | None:
    """The first peer that has the feature."""
    return next((it for it in INTERFACES[interface] if it.has(feature.name)), None)
