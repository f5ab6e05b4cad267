"""Runs zmesh processes with a Redis port. Set ZMESH=path/to/zmesh to select the binary."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self

ZMESH = str(Path(os.environ["ZMESH"]).resolve())


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Cluster:
    def __init__(self, folder: Path, names: list[str], *flags: str) -> None:
        self.folder, self.flags = folder, [f"--members={','.join(names)}", *flags]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.addresses: dict[str, str] = {}
        self.ports: dict[str, int] = {}
        for name in names:
            self.start(name)
        self.run("kv", "list", "--timeout=60s")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)

    def peers(self, flag: str = "peer") -> list[str]:
        return [f"--{flag}={self.addresses[name]}" for name in self.processes]

    def start(self, name: str) -> None:
        command = [ZMESH, "serve", "--json", "--exit-with-parent", "--log-level=warn", f"--id={name}"]
        command += ["--bind=tcp://127.0.0.1:0", f"--data-dir={self.folder / name}"]
        # A member that restarts keeps its Redis port, so that its clients can reconnect.
        command += [f"--redis=127.0.0.1:{self.ports.get(name, 0)}"]
        process = subprocess.Popen(
            command + self.flags + self.peers(), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert process.stdout
        ready = json.loads(process.stdout.readline())
        self.processes[name], self.addresses[name] = process, ready["address"]
        self.ports[name] = int(ready["redis"].rpartition(":")[2])

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def leader(self) -> str:
        """Waits for a member that says it leads the store's Raft group."""
        leaders: list[str] = []

        def leads(name: str) -> bool:
            command = [ZMESH, "status", "--json", f"--connect={self.addresses[name]}"]
            status = json.loads(subprocess.check_output(command, timeout=120))
            return (status["node"], status["replica"]["role"]) == (name, "leader")

        until(lambda: leaders.extend(filter(leads, self.processes)) or leaders)
        return leaders[-1]

    def run(self, *words: str) -> bytes:
        """Runs a CLI command and returns its output."""
        return subprocess.check_output([ZMESH, *words, *self.peers("connect")], timeout=120)
