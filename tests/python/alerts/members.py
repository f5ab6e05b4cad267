"""Members of a cluster, each with its own disk, and the processes around them. ZMESH selects the binary."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

ZMESH = os.environ["ZMESH"]
DEADLINE = 45
TOKEN = "the-token-of-the-http-port"
AUTHORIZATION = {"Authorization": f"Bearer {TOKEN}"}


def eventually(what: str, holds: Callable[[], object], within: float = DEADLINE) -> None:
    deadline = time.monotonic() + within
    while time.monotonic() < deadline:
        with suppress(OSError):
            if holds():
                return
        time.sleep(0.2)
    raise AssertionError(f"timed out waiting for {what}")


def run(*command: str | Path, stdin: str = "", check: bool = True) -> str:
    """Returns the standard output, and the standard error too if the command may fail."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=3 * DEADLINE)
    assert not (check and done.returncode), f"{command}: {done.stdout}{done.stderr}"
    return (done.stdout if check else done.stdout + done.stderr).strip()


class Lab(ExitStack):
    """Owns the processes and the disks of one test."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory

    def spawn(self, name: str, *command: str | Path, group: int | None = None) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.log").open("a") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output, group=group)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def disk(self, name: str, size: str = "2g") -> Path:
        path = self.directory / name
        path.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "tmpfs", path)
        self.callback(run, "umount", "--lazy", path)
        return path

    def single(self, *flags: str, number: int = 1) -> Member:
        member = Member(self, number, *flags)
        member.start()
        member.await_ready()
        return member

    def members(self, *flags: str) -> list[Member]:
        """Returns three members that have not started. In a flag, {number} is the number of each."""
        members = [Member(self, number, "--members=n1,n2,n3", *flags) for number in (1, 2, 3)]
        for member in members:
            member.flags += [f"--peer={it.address}" for it in members if it is not member]
        return members

    def cluster(self, *flags: str) -> list[Member]:
        members = self.members(*flags)
        for member in members:
            member.start()
        for member in members:
            member.await_ready()
        return members


class Member:
    process: subprocess.Popen[bytes]

    def __init__(self, lab: Lab, number: int, *flags: str) -> None:
        self.lab, self.name, self.disk = lab, f"n{number}", lab.disk(f"n{number}")
        self.number = number
        self.port, self.http = 7700 + number, f"127.0.0.1:{7780 + number}"
        self.redis, self.nats = 6370 + number, f"127.0.0.1:{4220 + number}"
        self.data, self.flags = self.disk / "data", [it.format(number=number) for it in flags]
        self.credentials: str | None = None
        self.tokens = lab.directory / "http.tokens"
        self.tokens.touch(0o600)
        self.tokens.write_text(TOKEN)

    @property
    def address(self) -> str:
        return f"tcp://127.0.0.1:{self.port}"

    def start(self, *flags: str, wrapper: tuple[str, ...] = ()) -> None:
        """A flag replaces an earlier one with the same name, except for --peer."""
        given = [
            *(f"--id={self.name}", f"--data-dir={self.data}", f"--bind={self.address}"),
            *(f"--http={self.http}", f"--http-token-file={self.tokens}"),
            *(f"--redis=127.0.0.1:{self.redis}", f"--nats={self.nats}"),
            *("--busy-poll=0s", "--election-timeout=1s", "--log-groups=1", "--segment-bytes=1MiB"),
            *self.flags,
            *flags,
        ]
        latest = {it if it.startswith("--peer=") else it.split("=")[0]: it for it in given}
        # The group id lets the packet filter recognize the connections that this member opens.
        self.process = self.lab.spawn(self.name, *wrapper, ZMESH, "serve", *latest.values(), group=self.port)

    def await_ready(self) -> None:
        eventually(f"{self.name} to be ready", lambda: self.request("GET", "/readyz"))

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def restart(self, *flags: str, wrapper: tuple[str, ...] = ()) -> None:
        self.process.terminate()
        self.process.wait(DEADLINE)
        self.start(*flags, wrapper=wrapper)
        self.await_ready()

    def command(self, words: str) -> list[str]:
        """Returns the command line of a client of this member."""
        own, separator, rest = words.partition(" -- ")
        connection = [f"--connect={self.address}", f"--timeout={DEADLINE}s"]
        connection += [f"--join-token-file={self.credentials}"] if self.credentials else []
        return [ZMESH, *own.split(), *connection, *separator.split(), *rest.split()]

    def zmesh(self, words: str, stdin: str = "", check: bool = True) -> str:
        return run(*self.command(words), stdin=stdin, check=check)

    def request(self, method: str, path: str, body: bytes | None = None, token: str = TOKEN) -> str:
        headers = {"Authorization": f"Bearer {token}"}
        request = Request(f"http://{self.http}{path}", body, headers, method=method)
        with urlopen(request, timeout=DEADLINE) as response:
            return str(response.read().decode())

    def get(self, path: str, token: str = TOKEN) -> Any:
        return json.loads(self.request("GET", path, token=token))

    def leads(self) -> bool:
        return 'zmesh_replica_leads{service="kv"} 1' in self.request("GET", "/metrics")

    def resize_disk(self, size: str) -> None:
        run("mount", "-o", f"remount,size={size}", self.disk)

    @contextmanager
    def faulty_syncs(self, fault: str) -> Iterator[None]:
        """Injects a fault, in the syntax of strace, into every sync."""
        calls = "fsync,fdatasync"
        options = ["-f", f"--trace={calls}", f"--inject={calls}:{fault}", f"--attach={self.process.pid}"]
        tracer = self.lab.spawn("strace", "strace", *options)
        try:
            yield
        finally:
            tracer.terminate()
            tracer.wait(DEADLINE)
