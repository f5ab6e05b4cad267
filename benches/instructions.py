#!/usr/bin/env python3
"""Compares a binary with the record: its machine code, and one member's instructions per operation.

Times on a shared machine vary by a factor of two, whereas these counts repeat within a few percent.
They cover all threads in user space. With --python, the instructions of a Python client are counted too.
With --shapes, so are those of the library for each shape of small message.
Needs valgrind, redis-benchmark and binutils.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

RECORD = Path(__file__).with_suffix(".json")
RISE_MAX = 0.15
CODE = "code bytes"
# The size of the code repeats exactly, so it needs no allowance for noise.
CODE_RISE_MAX = 0.10
START_SECONDS = 300
KEY = "tenants:42:users:__rand_int__"
VALUE = "x" * 128
# They run first, so that the native operations find a store with collections and TTLs.
REDIS = {
    "redis set": ["SET", f"{KEY}:name", VALUE],
    "redis get": ["GET", f"{KEY}:name"],
    "redis incr": ["INCR", f"{KEY}:visits"],
    "redis lpush": ["LPUSH", "queue", VALUE],
    "redis hset": ["HSET", "profiles", KEY, VALUE],
    "redis zadd": ["ZADD", "ranking", "__rand_int__", KEY],
    "redis setex": ["SETEX", f"{KEY}:session", "86400", VALUE],
}
NATIVE = ["request", "set", "get", "append"]
# Each case runs for both lengths. The difference leaves out connecting and filling the store.
SHORT, LONG = 1, 4
# A SET costs less until the history has 100,000 changes, and more until those of Redis have left it.
STEADY_SETS = 300_000
PYTHON = {
    # Without the pause, the load of the machine decides how many share a wake-up of the I/O thread.
    "python publish": 'node.publish("news", VALUE); time.sleep(0.001)',
    "python call": 'node.call("echo", VALUE)',
    "python get": 'node.kv.get("key")',
}
PYTHON_PEER = """
import sys, zmesh
with zmesh.Node("peer", connect=sys.argv[1], listen=True, timeout=60) as node, node.subscribe("news") as news:
    node.kv.set("key", bytes(128))
    node.serve("echo")(lambda sender, payload: payload)
    print("ready", flush=True)
    for _ in news:
        pass
"""
PYTHON_CLIENT = """
import sys, time, zmesh
VALUE = bytes(128)
with zmesh.Node(connect=sys.argv[1], timeout=60) as node:
    node.wait_for("peer")
    for _ in range({count}):
        {operation}
"""
# No shape may cost a process more than this many plain publications.
SHAPE_RATIO_MAX = 1.5
# A shape above that is counted again, and its lowest count holds.
RECOUNTS = 2
CALLGRIND = ["valgrind", "--quiet", "--tool=callgrind", "--fair-sched=yes"]


def output_of(*command: object) -> str:
    result = subprocess.run(list(map(str, command)), text=True, capture_output=True, check=False)
    if result.returncode != 0:
        sys.exit(f"{command[0]} failed: {result.stderr}")
    return result.stdout


def code_bytes(binary: Path) -> int:
    sections = (line.split() for line in output_of("size", "-A", binary).splitlines())
    return next(int(fields[1]) for fields in sections if fields[:1] == [".text"])


def total_of(profile: Path) -> int:
    total = re.search(r"^(?:summary|totals): (\d+)", profile.read_text(), re.MULTILINE)
    if total is None:
        sys.exit(f"{profile} has no total")
    return int(total[1])


def free_ports(count: int) -> list[int]:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return ports


@dataclass
class Member:
    """A cluster of one, which runs under callgrind."""

    binary: Path
    directory: Path
    process: subprocess.Popen[bytes]
    address: str
    redis_port: int

    def is_ready(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.redis_port), 30) as connection:
                connection.sendall(b"SET ready 1\r\n")
                return connection.recv(64).startswith(b"+OK")
        except OSError:
            return False

    def load(self, case: str, length: int) -> int:
        """Runs a case, and returns the number of its operations."""
        if case in REDIS:
            count = 8_000 * length
            flags = f"-h 127.0.0.1 -p {self.redis_port} -c 50 -P 16 -n {count} -r 10000 -q"
            output_of("redis-benchmark", *flags.split(), *REDIS[case])
            return count
        flags = f"--clients 8 --outstanding 8 --warm-up 0s --duration {2 * length}s --timeout 60s"
        # Even a short run on a slow machine writes every key, so both have as many to remove.
        flags += " --keys 1000 --json"
        command = ["bench", case, "--connect", self.address, *flags.split()]
        return int(json.loads(output_of(self.binary, *command).splitlines()[-1])["operations"])

    def profile(self, case: str, length: int) -> tuple[int, int]:
        """Returns the operations and the instructions of a run, and leaves its profile."""
        output_of("callgrind_control", "--zero", self.process.pid)
        operations = self.load(case, length)
        output_of("callgrind_control", "--dump", self.process.pid)
        (dump,) = self.directory.glob("callgrind.*")
        return operations, total_of(dump.replace(self.directory / "profile"))

    def instructions(self, case: str) -> int:
        """A native case runs for a time, so its result must not depend on how far the machine gets.

        Therefore SETs first reach their steady state, and a median leaves out a run that meets a snapshot.
        """
        operations = self.load(case, SHORT)
        while case == "set" and operations < STEADY_SETS:
            operations += self.load(case, LONG)
        return statistics.median_low(self.difference(case) for _ in range(1 if case in REDIS else 3))

    def difference(self, case: str) -> int:
        short, long = self.profile(case, SHORT), self.profile(case, LONG)
        return round((long[1] - short[1]) / (long[0] - short[0]))


@contextmanager
def running(binary: Path) -> Iterator[Member]:
    with tempfile.TemporaryDirectory() as name:
        directory, (mesh_port, redis_port) = Path(name), free_ports(2)
        address = f"tcp://127.0.0.1:{mesh_port}"
        serve = f"serve --id a --data-dir a --bind {address} --redis 127.0.0.1:{redis_port}"
        settings = "--log-groups 1 --busy-poll 0s --election-timeout 10s"
        command = [
            *CALLGRIND,
            "--callgrind-out-file=callgrind",
            str(binary),
            *serve.split(),
            *settings.split(),
        ]
        with (directory / "log").open("w") as log:
            process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
        try:
            member = Member(binary, directory, process, address, redis_port)
            deadline = time.monotonic() + START_SECONDS
            while not member.is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"the member did not start:\n{(directory / 'log').read_text()}")
                time.sleep(1)
            yield member
        finally:
            process.kill()
            process.wait()


@contextmanager
def ready(*command: object) -> Iterator[str]:
    """Runs a command, and yields the line in which it reports that it is ready."""
    streams: Any = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(list(map(str, command)), text=True, **streams) as process:
        try:
            yield next(line for line in process.stdout or () if line.startswith("ready"))
        finally:
            process.kill()


def python_instructions(binary: Path, python: Path) -> Iterator[tuple[str, int]]:
    """Counts all threads of a blocking client."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        serve = ["serve", "--id=a", "--bind=tcp://127.0.0.1:0", "--data-dir", directory / "a"]
        address = stack.enter_context(ready(binary, *serve)).split("address=")[1].strip()
        stack.enter_context(ready(python, "-c", PYTHON_PEER, address))

        def run(operation: str, count: int) -> int:
            program = PYTHON_CLIENT.format(count=count, operation=operation)
            output_of(*CALLGRIND, f"--callgrind-out-file={directory}/profile", python, "-c", program, address)
            return total_of(directory / "profile")

        short, long = 2_000 * SHORT, 2_000 * LONG
        for case, operation in PYTHON.items():
            yield case, round((run(operation, long) - run(operation, short)) / (long - short))


def shape_instructions(rivals: Path, profiles: Path | None, *shapes: str) -> Iterator[tuple[str, int]]:
    """Counts each process of each shape, as in `tick header: sender`."""
    with tempfile.TemporaryDirectory() as scratch:
        for line in output_of(rivals, "--instructions", profiles or scratch, *shapes).splitlines():
            case, count = line.split("\t")
            yield case, int(count)


def dear_shapes(counts: dict[str, int]) -> Iterator[tuple[str, float]]:
    """The streams that cost too much beside a plain publication with the same runtime and encryption."""
    for case, count in counts.items():
        shape, _, role = case.partition(": ")
        words = shape.split()
        if role not in ("sender", "receiver"):
            continue
        encryption = ["encrypted"] if {"encrypted", "rules"} & set(words) else []
        runtime = ["multi-thread"] if "multi-thread" in words else []
        # Each end of a call sends one message and receives one.
        roles = ("sender", "receiver") if "call" in words else (role,)
        baseline = " ".join(["publication", *encryption, *runtime])
        plain = sum(counts[f"{baseline}: {it}"] for it in roles) / len(roles)
        if count > SHAPE_RATIO_MAX * plain:
            yield case, count / plain


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, nargs="?", help="zmesh, built with the dist profile")
    parser.add_argument("--record", action="store_true", help=f"write the counts to {RECORD.name}")
    parser.add_argument("--python", type=Path, help="an interpreter with a release build of the package")
    parser.add_argument("--shapes", type=Path, help="a release build of benches/rivals")
    parser.add_argument("--profiles", type=Path, help="directory for a callgrind file per case")
    arguments = parser.parse_args()
    if not arguments.binary and (arguments.python or not arguments.shapes):
        parser.error("name the binary, unless only the shapes are counted")
    recorded: dict[str, int] = {} if arguments.record else json.loads(RECORD.read_text())
    counts: dict[str, int] = {}

    def report(case: str, count: int) -> None:
        counts[case] = count
        change = f"{count / recorded[case] - 1:+6.0%}" if case in recorded else ""
        print(f"{case:48}{count:11,} {change}", flush=True)

    if arguments.binary:
        report(CODE, code_bytes(arguments.binary))
        with running(arguments.binary.resolve()) as member:
            for case in [*REDIS, *NATIVE]:
                report(case, member.instructions(case))
                if arguments.profiles:
                    arguments.profiles.mkdir(parents=True, exist_ok=True)
                    copy = arguments.profiles / case.replace(" ", "-")
                    shutil.copy(member.directory / "profile", copy)
    if arguments.python:
        for case, count in python_instructions(arguments.binary, arguments.python):
            report(case, count)
    if arguments.shapes:
        for case, count in shape_instructions(arguments.shapes, arguments.profiles):
            report(case, count)
        # The scheduling of threads decides the size of the batches, and small ones add to a count.
        for _ in range(RECOUNTS):
            for shape in {case.partition(": ")[0] for case, _ in dear_shapes(counts)}:
                for case, count in shape_instructions(arguments.shapes, arguments.profiles, shape):
                    report(case, min(count, counts[case]))
    if arguments.record:
        RECORD.write_text(json.dumps(json.loads(RECORD.read_text()) | counts, indent=2) + "\n")
    limits = {case: CODE_RISE_MAX if case == CODE else RISE_MAX for case in recorded if case in counts}
    risen = [case for case, limit in limits.items() if counts[case] >= recorded[case] * (1 + limit)]
    if risen:
        listed = ", ".join(f"{case} by {limits[case]:.0%} or more" for case in risen)
        sys.exit(f"risen: {listed}; --profiles shows where the instructions go")
    if dear := list(dear_shapes(counts)):
        sys.exit("\n".join(f"{case} takes {ratio:.2f} plain publications" for case, ratio in dear))


if __name__ == "__main__":
    main()
