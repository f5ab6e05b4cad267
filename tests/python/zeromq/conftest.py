"""Runs nodes with a ZeroMQ port, and programs that use them.

ZMESH selects the binary, and ZMESH_NODE_MODULES the folder that contains zeromq.js.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq

ZMESH = str(Path(os.environ["ZMESH"]).resolve())
HERE = Path(__file__).parent
DEADLINE = 60


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def ask(socket: zmq.Socket[bytes], *frames: bytes) -> list[bytes]:
    socket.send_multipart(frames)
    return socket.recv_multipart()


class World:
    """The processes and sockets of one test."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.context = folder, zmq.Context()
        self.processes: list[subprocess.Popen[bytes]] = []
        self.sockets: list[zmq.Socket[bytes]] = []
        (folder / "node_modules").symlink_to(os.environ["ZMESH_NODE_MODULES"])

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, cwd=self.folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.processes.append(process)
        return process

    def zmesh(self, *words: str) -> str:
        return subprocess.check_output([ZMESH, *words], cwd=self.folder, text=True, timeout=DEADLINE).strip()

    def node(self, *flags: str, zmq_address: str = "127.0.0.1:0") -> Node:
        flags = ("--log-level=warn", "--bind=tcp://127.0.0.1:0", f"--zmq={zmq_address}", *flags)
        return Node(self, self.start(ZMESH, "serve", "--json", "--exit-with-parent", *flags))

    def close(self) -> None:
        self.context.destroy(linger=0)
        for process in reversed(self.processes):
            with process:
                process.kill()


class Node:
    def __init__(self, world: World, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout
        ready = json.loads(process.stdout.readline())
        self.world, self.process = world, process
        self.address: str = ready["address"]
        self.endpoint = f"tcp://{ready['zmq']}"

    def socket(self, kind: int, **options: int | bytes) -> zmq.Socket[bytes]:
        socket = self.world.context.socket(kind)
        self.world.sockets.append(socket)
        for name, value in {"rcvtimeo": DEADLINE * 1000, **options}.items():
            setattr(socket, name, value)
        socket.connect(self.endpoint)
        return socket

    def run(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts a program of this folder or of the guide, with this node's address in it."""
        guide = (HERE / "../../../docs/guide/zeromq.md").read_text()
        printed = re.search(rf"```\w+\n((?:#|//) {re.escape(name)}\n.*?)```", guide, re.DOTALL)
        text = printed[1] if printed else (HERE / name).read_text()
        file = self.world.folder / f"{len(self.world.processes)}-{name}"
        file.write_text(text.replace("tcp://127.0.0.1:5555", self.endpoint))
        return self.world.start(sys.executable if name.endswith(".py") else "node", str(file), *arguments)

    def output(self, name: str, *arguments: str) -> str:
        process = self.run(name, *arguments)
        output = process.communicate(timeout=DEADLINE)[0].decode().strip()
        assert process.returncode == 0, output
        return output

    def until_served(self, subject: bytes, payload: bytes) -> None:
        client = self.socket(zmq.REQ)
        until(lambda: ask(client, subject, payload)[0] == b"OK")


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    yield world
    world.close()


@pytest.fixture
def node(world: World) -> Node:
    return world.node()
