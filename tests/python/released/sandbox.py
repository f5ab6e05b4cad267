"""The processes of one test, in a TCP network of their own.

The stored configurations and the manual name fixed ports, on which other tests or the developer's own
servers may listen. The network is that of `zmesh_testkit::PrivateNetwork`, and needs no privileges.
"""

import os
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from releases import ROOT

T = TypeVar("T")
Command = Sequence[str | Path]
Variables = Mapping[str, str]

DEADLINE = 120
# The exit code with which the preloaded library proves that it was loaded.
LOADED = 77
# The processes share the cores with other tests, which should cause no elections and no timeouts.
BUSY_MACHINE = {
    "ZMESH_BUSY_POLL": "0s",
    "ZMESH_ELECTION_TIMEOUT": "1s",
    "ZMESH_REQUEST_TIMEOUT": "30s",
    "ZMESH_TIMEOUT": "60s",
}


def eventually(check: Callable[[], T], seconds: float = DEADLINE) -> T:
    """Repeats `check` until none of its assertions fails."""
    end = time.monotonic() + seconds
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > end:
                raise
        time.sleep(0.2)


def eventually_equal(
    read: Callable[[], object], expected: object, what: str, seconds: float = DEADLINE
) -> None:
    def check() -> None:
        assert read() == expected, what

    eventually(check, seconds)


def describe(command: Command) -> str:
    return shlex.join(map(str, command))


@dataclass
class Process:
    """A background process. Its log has standard output and standard error."""

    command: Command
    child: subprocess.Popen[bytes]
    log: Path

    def report(self, problem: str) -> str:
        end = "".join(self.log.read_text().splitlines(keepends=True)[-15:])
        return f"`{describe(self.command)}` {problem}. The end of {self.log}:\n{end}"

    def require_running(self) -> None:
        """Raises no `AssertionError`, so that `eventually` ends immediately."""
        if self.child.poll() is not None:
            raise RuntimeError(self.report(f"has exited with {self.child.returncode}"))

    def assert_printed(self, text: str) -> None:
        if text not in self.log.read_text():
            self.require_running()
            raise AssertionError(self.report(f"has not printed {text!r}"))

    def wait_for(self, text: str) -> None:
        eventually(lambda: self.assert_printed(text))

    def wait(self) -> None:
        code = self.child.wait(DEADLINE)
        assert code == 0, self.report(f"has exited with {code}")

    def stop(self) -> None:
        self.child.terminate()
        self.wait()

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


@dataclass
class Sandbox:
    folder: Path
    binary: Path
    variables: dict[str, str]
    held_port: int
    cleanup: ExitStack
    started: int = 0

    def address(self, port: int) -> tuple[str, int]:
        """The real address of a private port, for the test itself."""
        return f"127.77.{port // 256}.{port % 256}", self.held_port

    def attempt(
        self, command: Command, cwd: Path | None = None, variables: Variables | None = None
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command,
            cwd=cwd or self.folder,
            env={**self.variables, **(variables or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE,
        )

    def run(self, command: Command, cwd: Path | None = None, variables: Variables | None = None) -> str:
        """Returns the output of a command that must succeed."""
        done = self.attempt(command, cwd, variables)
        if done.returncode != 0:
            output = done.stderr or done.stdout
            raise AssertionError(f"`{describe(command)}` exits with {done.returncode}:\n{output[-3000:]}")
        return done.stdout

    def start(self, command: Command, cwd: Path | None = None, variables: Variables | None = None) -> Process:
        self.started += 1
        log = self.folder / f"process-{self.started}.log"
        with log.open("w") as output:
            child = subprocess.Popen(
                command,
                cwd=cwd or self.folder,
                env={**self.variables, **(variables or {})},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        process = Process(command, child, log)
        self.cleanup.callback(process.kill)
        return process

    @contextmanager
    def running(self, command: Command) -> Iterator[Process]:
        process = self.start(command)
        try:
            yield process
        finally:
            process.kill()


def compile_network(folder: Path) -> Path:
    """Returns the library that puts a process into a private network."""
    library = folder / "private_network.so"
    source = ROOT / "crates/zmesh-testkit/src/private_network.cc"
    subprocess.run(["c++", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


def is_inherited(variable: str) -> bool:
    return not variable.startswith(("ZMESH_", "AWS_", "OTEL_", "PYTEST_")) and "proxy" not in variable.lower()


@contextmanager
def isolated(folder: Path, binary: Path, network_library: Path) -> Iterator[Sandbox]:
    """Ends every process that is left at its exit."""
    with ExitStack() as cleanup:
        held = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        held_port = held.getsockname()[1]
        variables = {name: value for name, value in os.environ.items() if is_inherited(name)}
        variables |= BUSY_MACHINE | {
            "LD_PRELOAD": str(network_library),
            "PATH": f"{binary.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PRIVATE_NETWORK": str(held_port),
            "PYTHONUNBUFFERED": "1",
            "ZMESH": str(binary),
        }
        sandbox = Sandbox(folder, binary, variables, held_port, cleanup)
        probe = sandbox.attempt([binary], variables={"PRIVATE_NETWORK_PROBE": "1"})
        assert probe.returncode == LOADED, f"cannot isolate the network: {probe}"
        yield sandbox
