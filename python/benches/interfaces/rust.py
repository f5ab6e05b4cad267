"""The Rust library. `benches/rivals/src/features.rs` has the operations, and times them."""

from __future__ import annotations

from .system import Input, System, Timer

# These are only commands.
_LACKING = {"dump", "restore"}


class Rust(System):
    """On the runtime of `#[tokio::main]`."""

    name = "Rust"
    is_peer = False

    @classmethod
    def has(cls, feature: str) -> bool:
        """Whether it has a feature."""
        return feature not in _LACKING

    def timer(self, feature: str, given: Input) -> Timer:
        """Stores what the operation reads, and passes it the words of its input."""
        program, servers = self.servers.rust, self.servers
        words = [it.decode() for it in given.values] if feature not in ("call", "set", "get") else []
        if feature in ("call", "set", "get"):
            words = [given.payload.decode()]
            servers.node.kv.set(given.name, given.payload)
        elif feature in ("get_many", "list", "transaction", "watch"):
            words = [str(servers.fill_keys(given)), *given.items]
        elif feature in ("read", "consume"):
            servers.fill_topic(given)
        elif feature == "document":
            servers.fill_document(given)

        def order(*words: object) -> str:
            assert program.stdin and program.stdout
            print(*words, file=program.stdin, flush=True)
            return program.stdout.readline()

        order("input", given.name, given.size, *words)
        return lambda repeats: float(order(feature, given.name, repeats))
