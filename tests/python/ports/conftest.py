"""Runs a member with every port, and makes certificates. ZMESH selects the binary."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

ZMESH = str(Path(os.environ["ZMESH"]).resolve())
DEADLINE = 60
PORTS = ["http", "nats", "redis", "tcp_kv", "tcp_log"]


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def certificate(folder: Path, curve: str = "prime256v1") -> Path:
    """Writes `cert` and `key` for 127.0.0.1 into a new folder."""
    folder.mkdir()
    request = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -subj /CN=a"
    command = ["openssl", *request.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
    command += ["-addext", "basicConstraints=CA:FALSE", "-out", "cert", "-keyout", "key"]
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return folder


def tls_flags(folder: Path) -> list[str]:
    ports = ["http", "nats", "redis", "tcp"]
    return [f"--{port}-{file}={folder / file}" for port in ports for file in ["cert", "key"]]


def curl(*words: str | Path) -> tuple[int, str]:
    """Returns the status, and the response with its headers."""
    command = ["curl", "--silent", "--include", "--noproxy", "*", *words]
    response = subprocess.check_output(command, text=True, timeout=DEADLINE)
    return int(response.split()[1]), response


class Node:
    def __init__(self, folder: Path, *flags: str) -> None:
        self.log = folder / "log"
        command = [ZMESH, "serve", "--json", "--exit-with-parent", "--id=n1", "--bind=tcp://127.0.0.1:0"]
        command += [f"--data-dir={folder / 'data'}", "--members=n1", *flags]
        command += [f"--{port.replace('_', '-')}=127.0.0.1:0" for port in PORTS]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
            )
        assert self.process.stdout
        self.ready: dict[str, str] = json.loads(self.process.stdout.readline())

    def zmesh(self, *words: str) -> str:
        command = [ZMESH, *words, "--connect", self.ready["address"], f"--timeout={DEADLINE}s"]
        return subprocess.check_output(command, text=True, timeout=DEADLINE).strip()

    def restrict(self, name: str, *rules: str) -> str:
        """Adds a client with these rules, enforces the policy, and returns the client's token."""
        self.zmesh("access", "add", name, "--role=client")
        for rule in rules:
            self.zmesh("access", "grant", name, *rule.split())
        self.zmesh("access", "enforce", "on", "--force")
        return self.zmesh("access", "token", "issue", name)


Start = Callable[..., Node]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    nodes: list[Node] = []

    def start(*flags: str) -> Node:
        nodes.append(Node(tmp_path, *flags))
        return nodes[-1]

    yield start
    for node in nodes:
        with node.process:
            node.process.kill()
