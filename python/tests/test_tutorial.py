"""Follows the tutorial in Python, in three terminals.

tests/process/manual/tutorial.rs does the same in Rust, and explains the words after a block's opening fence.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import BINARY, wait_until

TUTORIAL = Path(__file__).parents[2] / "docs" / "tutorial"
PRIVATE_NETWORK = Path(__file__).parents[2] / "crates/zmesh-testkit/src/private_network.cc"
INSTALLATION = {"python3 -m venv .venv", ". .venv/bin/activate", "pip install ../zmesh/python"}
"""The commands that are skipped, because the tests already run in such an environment."""
TIMEOUT = 90


def is_shown(shown: str, actual: str) -> bool:
    pattern = ".*".join(re.escape(part.strip()) for part in " ".join(shown.split()).split("..."))
    return re.fullmatch(pattern, " ".join(actual.split())) is not None


class Terminal:
    """A shell, and the command that was entered last."""

    def __init__(self, home: Path, captured: Path, environment: dict[str, str]) -> None:
        captured.mkdir()
        self.captured, self.commands, self.is_running = captured, 0, False
        self.shell = subprocess.Popen(
            ["bash"], cwd=home, env=environment, stdin=subprocess.PIPE, start_new_session=True
        )
        # The second trap cleans up if the test itself is killed.
        self.send("trap : INT; trap 'zmesh cluster stop >/dev/null 2>&1; kill -KILL 0' EXIT")

    def send(self, script: str) -> None:
        assert self.shell.stdin
        self.shell.stdin.write(f"{script}\n".encode())
        self.shell.stdin.flush()

    def printed(self, stream: str) -> str:
        file = self.captured / f"{self.commands}.{stream}"
        return file.read_text() if file.exists() else ""

    def enter(self, command: str) -> None:
        assert not self.is_running or self.exit_code() == 0, "the command before has failed"
        self.commands, self.is_running = self.commands + 1, True
        base = self.captured / str(self.commands)
        self.send(f"{{ {command}\n}} </dev/null >'{base}.out' 2>'{base}.err'; echo $? >'{base}.code'")

    def exit_code(self) -> int:
        wait_until(lambda: self.printed("code"), TIMEOUT)
        self.is_running = False
        return int(self.printed("code"))

    def finishes(self, shown: str) -> None:
        is_error = shown.startswith("error:")
        assert (self.exit_code() != 0) == is_error
        assert not shown or is_shown(shown, self.printed("err" if is_error else "out"))

    def prints(self, shown: str) -> None:
        wait_until(lambda: self.printed("code") or is_shown(shown, self.printed("out")), TIMEOUT)
        assert is_shown(shown, self.printed("out"))

    def interrupt(self) -> None:
        assert not self.printed("code"), "nothing is running"
        os.killpg(self.shell.pid, signal.SIGINT)
        assert self.exit_code() == 0

    def close(self) -> None:
        os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.communicate()
        print(self.printed("out"), self.printed("err"))


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[list[Terminal]]:
    binary = Path(shutil.which(BINARY) or BINARY).resolve()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZMESH_")}
    environment["PATH"] = f"{binary.parent}:{Path(sys.executable).parent}:{environment['PATH']}"
    environment["PYTHONUNBUFFERED"] = "1"  # As at a terminal.
    with contextlib.ExitStack() as stack:
        # As `zmesh_testkit::PrivateNetwork`: the tutorial names the ports of the developer's own cluster.
        library = tmp_path / "private_network.so"
        subprocess.run(["c++", "-shared", "-fPIC", "-o", library, PRIVATE_NETWORK, "-ldl"], check=True)
        held = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        environment.update(LD_PRELOAD=str(library), PRIVATE_NETWORK=str(held.getsockname()[1]))
        assert subprocess.run([binary], env={**environment, "PRIVATE_NETWORK_PROBE": "1"}).returncode == 77
        stop = [str(binary), "cluster", "stop", "--dir", str(tmp_path / "shop" / "zmesh-cluster")]
        stack.callback(subprocess.run, stop, capture_output=True)
        opened = [Terminal(tmp_path, tmp_path / f"terminal-{number}", environment) for number in (1, 2, 3)]
        for terminal in opened:
            stack.callback(terminal.close)
        yield opened


def type_in(terminal: Terminal, block: str, *, may_keep_running: bool) -> None:
    for step in re.split(r"\n(?=\$ )", block.strip()):
        line, _, shown = step.partition("\n")
        if line == "^C":
            terminal.interrupt()
        elif line[2:] not in INSTALLATION:
            terminal.enter(line[2:])
            (terminal.prints if shown and may_keep_running else terminal.finishes)(shown)


def test_tutorial_runs_as_printed(terminals: list[Terminal], tmp_path: Path) -> None:
    for page in [TUTORIAL / "README.md", *sorted(TUTORIAL.glob("[0-9]*.md"))]:
        for fence, block in re.findall(r"^```(.*?)\n(.*?)^```", page.read_text("utf-8"), re.M | re.S):
            words = fence.split()
            if "rust" in words or "toml" in words:
                continue
            print(f"{page.name}: {block.splitlines()[0]}")
            if words[0] == "python":
                (tmp_path / "shop" / block.split()[1]).write_text(block)
                continue
            for number in map(int, re.findall(r"\d", fence) or ["1"]):
                if words[0] == "text":
                    terminals[number - 1].prints(f"...{block}")
                else:
                    type_in(terminals[number - 1], block, may_keep_running=number > 1)
