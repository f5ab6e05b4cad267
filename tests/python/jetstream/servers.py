"""Clusters of zmesh or nats-server, and their faults.

ZMESH and NATS_SERVER select the binaries. CANDIDATE=nats-server checks the tests themselves, by running
nats-server in place of zmesh.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from wire import Connection

CANDIDATE = os.environ.get("CANDIDATE", "zmesh")
DEADLINE = 60


def eventually(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE
    while time.monotonic() < deadline:
        with suppress(OSError):
            if holds():
                return
        time.sleep(0.05)
    raise AssertionError(f"timed out waiting for {what}")


def peer_port(port: int) -> int:
    return port + 3000


def http_port(port: int) -> int:
    return port + 4000


class Cluster:
    """Servers that are named by their NATS ports."""

    def __init__(self, kind: str, directory: Path, ports: Sequence[int], *flags: str) -> None:
        self.kind, self.directory, self.ports, self.flags = kind, directory, ports, flags
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        for port in self.ports:
            self._start(port)
        return self

    def __exit__(self, *_: object) -> None:
        crashed = [port for port, process in self.processes.items() if process.poll() is not None]
        for port in self.processes:
            self._kill(port)
        crashed += [port for port in self.ports if "panicked" in self._output(port).read_text()]
        assert not crashed, self._output(crashed[0]).read_text()[-4000:]

    def await_ready(self, token: str | None = None) -> None:
        def answers(port: int) -> bool:
            with Connection(port, 2, token) as connection:
                return "error" not in connection.call("STREAM.NAMES")

        eventually("JetStream", lambda: all(map(answers, self.ports)))

    def zmesh(self, *words: str) -> str:
        running = next(it for it in self.ports if self.processes[it].poll() is None)
        address = f"--connect=tcp://127.0.0.1:{peer_port(running)}"
        command = [os.environ["ZMESH"], *words, address, f"--timeout={DEADLINE}s"]
        return subprocess.check_output(command, text=True).strip()

    @contextmanager
    def killed(self, port: int) -> Iterator[None]:
        self._kill(port)
        try:
            yield
        finally:
            self._start(port)

    @contextmanager
    def paused(self, port: int) -> Iterator[None]:
        self.processes[port].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.processes[port].send_signal(signal.SIGCONT)

    @contextmanager
    def partitioned(self, port: int) -> Iterator[None]:
        """Drops the packets between one server and the others. Clients still reach it."""
        peers = ", ".join(str(peer_port(it)) for it in self.ports)
        rules = f"""
            add table ip cut
            add chain ip cut sent {{ type filter hook output priority 0; }}
            add rule ip cut sent meta skgid {port} tcp dport {{ {peers} }} ct mark set {port}
            add chain ip cut received {{ type filter hook input priority 0; }}
            add rule ip cut received ct mark {port} drop
            add rule ip cut received tcp dport {peer_port(port)} drop
            add rule ip cut received tcp sport {peer_port(port)} drop
        """
        subprocess.run(["nft", rules], check=True)
        try:
            yield
        finally:
            subprocess.run(["nft", "delete table ip cut"], check=True)

    def _start(self, port: int) -> None:
        with self._output(port).open("a") as output:
            # The group id lets the packet filter recognize the connections that this server opens.
            self.processes[port] = subprocess.Popen(
                self._command(port), stdin=subprocess.PIPE, stdout=output, stderr=output, group=port
            )

    def _kill(self, port: int) -> None:
        with self.processes[port] as process:
            process.kill()

    def _output(self, port: int) -> Path:
        return self.directory / f"{port}.log"

    def _command(self, port: int) -> list[str]:
        data, own = self.directory / str(port), f"127.0.0.1:{peer_port(port)}"
        others = [f"127.0.0.1:{peer_port(it)}" for it in self.ports if it != port]
        if self.kind == "zmesh":
            command = [os.environ["ZMESH"], "serve", "--exit-with-parent", "--busy-poll=0s", f"--id=n{port}"]
            command += [f"--data-dir={data}", f"--bind=tcp://{own}", f"--nats=127.0.0.1:{port}", *self.flags]
            command += [f"--http=127.0.0.1:{http_port(port)}"]
            command += ["--members=" + ",".join(f"n{it}" for it in self.ports)]
            return command + [f"--peer=tcp://{it}" for it in others]
        command = [os.environ.get("NATS_SERVER", "nats-server"), "-js", f"-sd={data}", f"-n=n{port}"]
        command += ["-a=127.0.0.1", f"-p={port}", f"-m={http_port(port)}"]
        if others:
            routes = ",".join(f"nats://{it}" for it in others)
            command += ["--cluster_name=test", f"--cluster=nats://{own}", f"--routes={routes}"]
        return command
