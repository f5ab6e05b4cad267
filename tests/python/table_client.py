"""The Python row of the table in tests/process/clients.rs: one JSON line per operation and reply."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator

import zmesh


class Client:
    def __init__(self, node: zmesh.Node) -> None:
        self.node = node
        self.changes: Iterator[object] = iter(())

    def set(self, key: str, value: str) -> None:
        self.node.kv.set(key, value)

    def get(self, key: str) -> str:
        return (self.node.kv.get(key) or b"").decode()

    def publish(self, subject: str) -> None:
        self.node.publish(subject, 1)

    def watch(self, key: str) -> None:
        self.changes = self.node.kv.watch(key)

    def next(self) -> None:
        next(self.changes)


def main(address: str, key_file: str | None = None) -> None:
    with zmesh.Node(connect=address, keys=zmesh.Keys.load(key_file) if key_file else None) as node:
        client = Client(node)
        for line in sys.stdin:
            operation, *arguments = json.loads(line)
            try:
                reply = {"result": getattr(client, operation)(*arguments) or ""}
            except (zmesh.Error, ValueError) as error:
                reply = {"error": str(error)}
            print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
