"""Runs nodes with a NATS port. ZMESH selects the binary."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

ZMESH = str(Path(os.environ["ZMESH"]).resolve())
DEADLINE = 60


class Node:
    def __init__(self, name: str, *flags: str) -> None:
        command = [ZMESH, "serve", "--json", "--exit-with-parent", "--log-level=warn", "--preset=low-latency"]
        command += [f"--id={name}", "--bind=tcp://127.0.0.1:0", "--nats=127.0.0.1:0", *flags]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.process.stdout
        self.ready: dict[str, str] = json.loads(self.process.stdout.readline())
        self.url = f"nats://{self.ready['nats']}"

    def info(self) -> str:
        """Returns the current `INFO`. A client of nats-py keeps only its first one."""
        host, port = self.ready["nats"].split(":")
        with socket.create_connection((host, int(port)), DEADLINE) as client, client.makefile() as lines:
            return lines.readline()

    def zmesh(self, *words: str) -> str:
        command = [ZMESH, *words, "--connect", self.ready["address"]]
        return subprocess.check_output(command, text=True, timeout=DEADLINE).strip()


Start = Callable[..., Node]


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts a node, which joins the first one."""
    nodes: list[Node] = []

    def start(*flags: str) -> Node:
        peers = [f"--peer={node.ready['address']}" for node in nodes[:1]]
        nodes.append(Node(f"n{len(nodes)}", *peers, *flags))
        return nodes[-1]

    yield start
    for node in nodes:
        with node.process:
            node.process.kill()
