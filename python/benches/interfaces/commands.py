"""Commands, each in a process of its own, whose output goes to a pipe."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from itertools import count, islice

from .gateways import EtcdGateway, reads, transaction
from .system import MESSAGES_AHEAD, WAIT, ZMESH, Input, Native, Operation, Servers, System, chunks, expect


class Commands(Native):
    """Those of zmesh."""

    name = "CLI"

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        assert servers.node
        self.environment = {**os.environ, "ZMESH_CONNECT": servers.address}

    def run(self, *arguments: str, given: bytes = b"") -> bytes:
        done = subprocess.run([ZMESH, *arguments], input=given, capture_output=True, env=self.environment)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def lines(self, count: int, *arguments: str) -> Operation:
        return lambda: expect(self.run(*arguments).count(b"\n"), count)

    def call(self, given: Input) -> Operation:
        assert self.servers.rust
        text = b'"%b"' % given.payload
        return lambda: expect(self.run("call", "echo", "-", given=text).strip(), text)

    def stream(self, given: Input) -> Operation:
        assert self.servers.rust
        return self.lines(given.size, "call", "count", str(given.size), "--stream")

    def publish(self, given: Input) -> Operation:
        """A command publishes only one message, so it subscribes to those of the Python package."""
        command, node = [ZMESH, "subscribe", given.name, "--policy=block"], self.servers.node
        subscriber = subprocess.Popen(command, stdout=subprocess.PIPE, env=self.environment)
        lines = self.servers.stack.enter_context(subscriber).stdout or ()
        self.servers.stack.callback(subscriber.kill)
        while not node.publish(given.name, b"first"):
            time.sleep(0.01)
        next(iter(lines))

        def run() -> None:
            for values in chunks(given.values, MESSAGES_AHEAD):
                for value in values:
                    node.publish(given.name, value)
                expect([it.split()[-1].strip(b'"') for it in islice(lines, len(values))], values)

        return run

    def set(self, given: Input) -> Operation:
        return lambda: self.run("kv", "set", given.name, "-", given=given.payload)

    def get(self, given: Input) -> Operation:
        self.set(given)()
        return lambda: expect(given.payload in self.run("kv", "get", given.name), True)

    def get_many(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        text = json.dumps(reads(given)).encode()
        return lambda: expect(len(json.loads(self.run("kv", "txn", given=text))["results"]), given.size)

    def list(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        return self.lines(1 + given.size, "kv", "list", given.prefix)

    def transaction(self, given: Input) -> Operation:
        text = json.dumps(transaction(given)).encode()
        return lambda: self.run("kv", "txn", given=text)

    def watch(self, given: Input) -> Operation:
        options = "--prefix", f"--after={self.servers.fill_keys(given)}", f"--limit={given.size}"
        return self.lines(given.size, "kv", "watch", given.prefix, *options)

    def lock(self, given: Input) -> Operation:
        return lambda: [self.run("lock", f"{given.name}-{it}", "--", "true") for it in range(given.size)]

    def document(self, given: Input) -> Operation:
        self.servers.fill_document(given)
        patches = (json.dumps([{"op": "replace", "path": "/n", "value": it}]) for it in count(1))
        return lambda: self.run("doc", "patch", given.name, next(patches))

    def append(self, given: Input) -> Operation:
        text = b"\n".join(given.values)
        return lambda: self.run("log", "append", given.name, "-", given=text)

    def read(self, given: Input) -> Operation:
        self.servers.fill_topic(given)
        return self.lines(given.size, "log", "read", given.name)

    def consume(self, given: Input) -> Operation:
        self.servers.fill_topic(given)
        return lambda: self.lines(given.size, "log", "consume", given.name, given.fresh(), "--until-empty")()

    def enqueue(self, given: Input) -> Operation:
        assert self.servers.rust

        def run() -> None:
            ids = [self.run("job", "enqueue", "rust", str(it)).strip().decode() for it in range(given.size)]
            shown = [self.run("job", "show", "rust", it, f"--wait={WAIT}s", "--json") for it in ids]
            expect([json.loads(it)["result"] for it in shown], [2 * it for it in range(given.size)])

        return run

    def dump(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        file = self.servers.folder / "dump"

        def run() -> None:
            self.run("dump", str(file))
            file.unlink()

        return run

    def restore(self, given: Input) -> Operation:
        self.servers.fill_keys(given)
        self.run("dump", file := f"{self.servers.folder}/dump")
        return lambda: self.run("restore", file, f"--prefix={given.prefix}", f"--as={given.fresh()}/")


class Etcdctl(System):
    """Its dump is a copy of the database file, and its restore needs no server."""

    name = "etcdctl"

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.command = ["etcdctl", f"--endpoints=127.0.0.1:{servers.etcd}"]
        self.fill_keys = EtcdGateway(servers).fill_keys

    def run(self, *arguments: str, given: bytes = b"") -> bytes:
        done = subprocess.run([*self.command, *arguments], input=given, capture_output=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def set(self, given: Input) -> Operation:
        return lambda: self.run("put", given.name, given=given.payload)

    def get(self, given: Input) -> Operation:
        self.set(given)()
        return lambda: expect(given.payload in self.run("get", given.name), True)

    def get_many(self, given: Input) -> Operation:
        self.fill_keys(given)
        text = ("\n" + "".join(f"get {key}\n" for key in given.items) + "\n\n").encode()
        return lambda: expect(self.run("txn", given=text).count(given.prefix.encode()), given.size)

    def list(self, given: Input) -> Operation:
        self.fill_keys(given)
        return lambda: expect(self.run("get", given.prefix, "--prefix").count(b"\n"), 2 * given.size)

    def transaction(self, given: Input) -> Operation:
        puts = "".join(f"put {key} {value.decode()}\n" for key, value in given.items.items())
        text = f'version("{given.name}") = "0"\n\n{puts}\n\n'.encode()
        return lambda: expect(self.run("txn", given=text).split()[0], b"SUCCESS")

    def watch(self, given: Input) -> Operation:
        command = [*self.command, "watch", given.prefix, "--prefix", f"--rev={self.fill_keys(given) + 1}"]

        def run() -> None:
            with subprocess.Popen(command, stdout=subprocess.PIPE) as watcher:
                lines = [*islice(watcher.stdout or (), 3 * given.size)]
                watcher.kill()
            expect(lines.count(b"PUT\n"), given.size)

        return run

    def lock(self, given: Input) -> Operation:
        return lambda: [self.run("lock", f"{given.name}-{it}", "true") for it in range(given.size)]

    def dump(self, given: Input) -> Operation:
        self.fill_keys(given)
        return lambda: self.run("snapshot", "save", f"{self.servers.folder}/snapshot")

    def restore(self, given: Input) -> Operation:
        self.dump(given)()
        folder = self.servers.folder

        def run() -> None:
            self.run("snapshot", "restore", f"{folder}/snapshot", f"--data-dir={folder}/restored")
            shutil.rmtree(folder / "restored")

        return run
