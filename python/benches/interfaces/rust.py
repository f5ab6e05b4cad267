"""Rust programs. `benches/rivals/src/features` has the operations, and times them."""

from __future__ import annotations

import subprocess

from .redis_clients import Valkey
from .system import Input, Native, System, Timer

_WITH_PAYLOAD = {"call", "set", "get"}
_WITH_KEYS = {"get_many", "list", "transaction", "watch"}


def _timer(program: subprocess.Popen[str], feature: str, given: Input, revision: int = 0) -> Timer:
    """Passes the words of an input to a program."""

    def order(*words: object) -> str:
        assert program.stdin and program.stdout
        print(*words, file=program.stdin, flush=True)
        return program.stdout.readline()

    if feature in _WITH_KEYS:
        words = [str(revision), *given.items]
    else:
        words = [it.decode() for it in ([given.payload] if feature in _WITH_PAYLOAD else given.values)]
    order("input", given.name, given.size, *words)
    return lambda repeats: float(order(feature, given.name, repeats))


class Rust(Native):
    """The library, on the runtime of `#[tokio::main]`."""

    name = "Rust"

    @classmethod
    def has(cls, feature: str) -> bool:
        """Dumps and restores are only commands."""
        return feature not in ("dump", "restore")

    def timer(self, feature: str, given: Input) -> Timer:
        """Stores what the operation reads."""
        servers, revision = self.servers, 0
        if feature == "get":
            servers.node.kv.set(given.name, given.payload)
        elif feature in ("get_many", "list", "watch"):
            revision = servers.fill_keys(given)
        elif feature in ("read", "consume"):
            servers.fill_topic(given)
        elif feature == "document":
            servers.fill_document(given)
        return _timer(servers.rust, feature, given, revision)


class RustPeers(System):
    """What a Rust program would use instead, on the same runtime."""

    name = "async-nats, or redis on Valkey"

    @classmethod
    def has(cls, feature: str) -> bool:
        """Whether it has a feature."""
        return feature == "call" or Valkey.has(feature)

    def timer(self, feature: str, given: Input) -> Timer:
        """Stores what the operation reads."""
        if feature in ("get", "get_many", "list", "read", "consume"):
            getattr(Valkey(self.servers), feature)(given)
        return _timer(self.servers.rust_peers, feature, given)
