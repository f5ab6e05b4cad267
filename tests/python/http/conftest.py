"""Fixtures for a browser and for zmesh processes that serve HTTP. ZMESH is the path of the binary."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, sync_playwright

NAME = "<b>mesh</b>"


@dataclass
class Node:
    process: subprocess.Popen[bytes]
    address: str
    url: str

    def ask(self, method: str, path: str, body: str | None = None) -> Any:
        data = None if body is None else body.encode()
        request = urllib.request.Request(self.url + path, data, {"Accept": "application/json"}, method=method)
        with urllib.request.urlopen(request, timeout=30) as answer:
            return json.loads(answer.read() or "null")

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + 60
        while True:
            try:
                self.ask("GET", "/readyz")
                return
            except OSError:
                assert time.monotonic() < deadline
                time.sleep(0.05)


class Mesh:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.nodes: dict[str, Node] = {}
        self.others: list[subprocess.Popen[bytes]] = []

    def start(self, name: str, *flags: str, http: str = "127.0.0.1:0") -> Node:
        command = [
            os.environ["ZMESH"],
            "serve",
            "--json",
            "--exit-with-parent",
            "--id",
            name,
            "--cluster",
            NAME,
        ]
        command += ["--bind", "tcp://127.0.0.1:0", "--http", http, *flags]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert process.stdout
        ready = json.loads(process.stdout.readline())
        self.nodes[name] = Node(process, ready["address"], f"http://{ready['http']}")
        return self.nodes[name]

    def cluster(self, *names: str) -> list[Node]:
        members: list[Node] = []
        for name in names:
            peers = [f"--peer={member.address}" for member in members]
            members.append(
                self.start(name, f"--data-dir={self.folder / name}", f"--members={','.join(names)}", *peers)
            )
        for member in members:
            member.wait_until_ready()
        return members


@contextlib.contextmanager
def nginx(folder: Path, locations: str) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    paths = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    server = f"server {{ listen 127.0.0.1:{address[1]}; {locations} }}"
    main = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}"
    (folder / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths} {server} }}")
    with subprocess.Popen(["nginx", "-e", "stderr", "-c", folder / "nginx.conf"]) as process:
        try:
            deadline = time.monotonic() + 30
            while not accepts(address):
                assert process.poll() is None and time.monotonic() < deadline
                time.sleep(0.05)
            yield f"http://127.0.0.1:{address[1]}"
        finally:
            process.kill()


def accepts(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


@pytest.fixture
def page() -> Iterator[Page]:
    # Only other.test and 127.0.0.1 resolve, both to loopback.
    names = "--host-resolver-rules=MAP other.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    flags = [names, "--disable-gpu", "--disable-quic"]
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags).new_page()
        errors: list[object] = []
        page.on("pageerror", lambda error: errors.append(error))
        yield page
        assert not errors


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[Mesh]:
    mesh = Mesh(tmp_path)
    yield mesh
    for process in [*mesh.others, *(node.process for node in mesh.nodes.values())]:
        process.kill()
        process.wait()
