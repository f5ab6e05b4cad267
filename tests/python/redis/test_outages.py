"""An application that survives an outage of Valkey survives the same outage of zmesh.

The workers of test_jobs.py connect to the host that fails, directly or through Sentinel. With Sentinel, the
clients of test_failover.py run too. A program survives if it makes progress after the outage without a
restart. Where Valkey fails over, progress during the outage is compared as well. That includes progress at
a Valkey primary that is cut off, although its writes are discarded later.

Both servers and all programs run concurrently. Each program's output is in the file `log` of its folder.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import product
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP

import pytest
from isolated import MEMBERS, PASSWORD, Hosts, IsolatedCluster, ask, ip, needs_namespace
from nodes import until
from oracles import SingleValkey, ValkeyWithSentinel
from test_failover import HERE, WITH_SENTINEL
from test_jobs import QUEUES

OUTAGE_SECONDS = 30
PROGRESS_SECONDS = 40
# The jobs or replies that count as progress.
STEPS = 5
# Each fault, and its counterpart for a single server: a restart if connections are lost, or else a hang.
FAULTS = {"killed": "killed", "cut off": "paused", "disk frozen": "killed", "no quorum": "paused"}
# In the last case there is no quorum either, but every Sentinel still answers.
CASES = [*product(["direct", "sentinel"], FAULTS), ("sentinel", "all cut off")]
CLONE_NEWNET = 0x4000_0000


class Program:
    """A plain client, or a library's worker with its own database. It ends with the stack."""

    def __init__(self, folder: Path, stack: ExitStack, name: str, sentinel: bool) -> None:
        self.folder, self.stack, self.name = folder / name, stack, name
        shutil.copytree(HERE / ("jobs" if name in QUEUES else "failover"), self.folder)
        (self.folder / "node_modules").symlink_to(os.environ["ZMESH_NODE_MODULES"])
        # With `killed`, no job waits for a fault.
        for file in ("killed", "sent", "done"):
            (self.folder / file).touch()
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.env = {**os.environ, "PATH": path, "REDIS_PASSWORD": PASSWORD, "OUTAGE": "1"}
        if sentinel:
            self.env["SENTINELS"] = " ".join(f"10.0.0.{member}" for member in MEMBERS)
        if name in QUEUES:
            self.env["REDIS_URL"] = f"redis://:{PASSWORD}@10.0.0.1:6379/{list(QUEUES).index(name)}"
            self.process = self.start(*QUEUES[name][1].split())
        else:
            self.process = self.start(*WITH_SENTINEL[name], name, output="done")

    def start(self, *command: str, output: str = "log") -> subprocess.Popen[bytes]:
        with (self.folder / output).open("a") as out, (self.folder / "log").open("a") as log:
            # Programs that start concurrently must not starve the servers into a failover.
            process = subprocess.Popen(
                ["nice", "-n5", *command],
                cwd=self.folder,
                env=self.env,
                stdout=out,
                stderr=log,
                process_group=0,
            )

        @self.stack.callback
        def end() -> None:
            with process, suppress(ProcessLookupError):
                os.killpg(process.pid, SIGKILL)

        return process

    def recorded(self, file: str) -> list[int]:
        return [int(line) for line in (self.folder / file).read_text().split("\n")[:-1]]

    def makes_progress(self, seconds: float) -> bool:
        goal, deadline = len(self.recorded("done")) + STEPS, time.monotonic() + seconds
        # The backlog of a worker that is stuck must not fill the store.
        enough = len(self.recorded("sent")) + 3 * STEPS
        producer = None
        while (
            self.process.poll() is None and len(self.recorded("done")) < goal and time.monotonic() < deadline
        ):
            if producer and len(self.recorded("sent")) >= enough:
                producer.kill()
            elif self.name in QUEUES and (not producer or producer.poll() is not None):
                producer = self.start(*QUEUES[self.name][0].split())
            time.sleep(0.2)
        if producer:
            producer.kill()
        return self.process.poll() is None and len(self.recorded("done")) >= goal


def working(programs: list[Program], seconds: float = PROGRESS_SECONDS) -> set[str]:
    with ThreadPoolExecutor(len(programs)) as pool:
        results = {it.name: pool.submit(it.makes_progress, seconds) for it in programs}
    return {name for name, progress in results.items() if progress.result()}


@contextmanager
def volume(path: Path) -> Iterator[None]:
    image = path.with_suffix(".img")
    path.mkdir()
    subprocess.run(["mkfs.ext4", "-q", image, "4G"], check=True)
    if subprocess.run(["mount", "-o", "loop", image, path], check=False).returncode != 0:
        pytest.skip("needs a loop device")
    try:
        (path / "lost+found").rmdir()
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)
        image.unlink()


@contextmanager
def outage(hosts: Hosts, fault: str) -> Iterator[None]:
    """The first host fails until the block ends, and for at least OUTAGE_SECONDS."""
    with ExitStack() as repair:
        end = time.monotonic() + OUTAGE_SECONDS
        if fault == "killed":
            hosts.signal(SIGKILL, 1)
            repair.callback(hosts.serve, 1)
        elif fault in ("cut off", "all cut off"):
            for member in [1] if fault == "cut off" else MEMBERS:
                Hosts.cut_off(hosts, member)
                repair.callback(hosts.reconnect, member)
        elif fault == "disk frozen":
            repair.callback(subprocess.check_call, ["fsfreeze", "--unfreeze", hosts.folder / "n1"])
            subprocess.check_call(["fsfreeze", "--freeze", hosts.folder / "n1"])
        else:
            members = {"paused": [1], "no quorum": [2, 3]}[fault]
            hosts.signal(SIGSTOP, *members)
            repair.callback(hosts.signal, SIGCONT, *members)
        yield
        time.sleep(max(0, end - time.monotonic()))


def names_first_host(member: int) -> bool:
    return b"10.0.0.1" in (ask(member, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster") or [])


def survivors(folder: Path, server: type[Hosts], fault: str, sentinel: bool) -> dict[str, set[str]]:
    """The programs that work in each phase. Moves the calling thread to a new network namespace."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    ip("link set lo up")
    folder.mkdir()
    with ExitStack() as stack:
        for member in MEMBERS:
            stack.callback(shutil.rmtree, folder / f"n{member}", ignore_errors=True)
        if fault == "disk frozen":
            stack.enter_context(volume(folder / "n1"))
        hosts = server(folder, stack)
        # The first zmesh port that answers SENTINEL becomes the primary.
        until(lambda: names_first_host(1) if sentinel else ask(1, "PING"))
        names = {*QUEUES, *(WITH_SENTINEL if sentinel else ())}
        programs = [Program(folder, stack, name, sentinel) for name in names]
        assert working(programs, 120) == names
        # Celery can crash if it is disconnected with acknowledgements pending, so let the workers finish.
        until(lambda: all(set(it.recorded("sent")) <= set(it.recorded("done")) for it in programs))
        time.sleep(2)
        if isinstance(hosts, IsolatedCluster):
            hosts.make_leader(1)
        assert not sentinel or all(map(names_first_host, MEMBERS))

        found = {}
        with outage(hosts, fault):
            if sentinel and fault not in ("no quorum", "all cut off"):
                until(lambda: not names_first_host(2))
                found["during"] = working(programs)
        until(lambda: ask(1, "PING"))
        if isinstance(hosts, ValkeyWithSentinel):
            until(hosts.has_one_primary)
        found["after"] = working(programs)

        for program in programs:
            if server is IsolatedCluster and program.name in WITH_SENTINEL:
                replies = program.recorded("done")
                assert replies == sorted(set(replies)), f"{program.name} lost an acknowledged increment"
        print(server.__name__, fault, "fails:", {phase: sorted(names - it) for phase, it in found.items()})
        return found


@needs_namespace
@pytest.mark.parametrize(("mode", "fault"), CASES)
def test_whatever_survives_with_valkey_survives_here(tmp_path: Path, mode: str, fault: str) -> None:
    sentinel = mode == "sentinel"
    oracle, its_fault = (ValkeyWithSentinel, fault) if sentinel else (SingleValkey, FAULTS[fault])
    with ThreadPoolExecutor() as pool:
        valkey = pool.submit(survivors, tmp_path / "valkey", oracle, its_fault, sentinel)
        zmesh = pool.submit(survivors, tmp_path / "zmesh", IsolatedCluster, fault, sentinel)
    expected, found = valkey.result(), zmesh.result()
    assert all(expected.values()) and (sentinel or "celery" in expected["after"])
    assert [(name, phase) for phase in expected for name in expected[phase] - found[phase]] == []
