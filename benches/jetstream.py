#!/usr/bin/env python3
"""Compares JetStream on three zmesh members and on three nats-servers with three replicas.

One client keeps 256 messages of 128 bytes in flight, over loopback and without TLS. It handles whole
buffers, so that Python is not the bottleneck. It uses each server in turn, and a rate is the median.
A message counts as consumed when its acknowledgement is confirmed. The pause is the longest time from
killing a server until another one acknowledges a message.

`--scale` instead stores 10 million messages on 100,000 subjects in members of 512 MiB.
ZMESH and NATS_SERVER select the binaries, and TMPDIR the disk.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import socket
import statistics
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Any

IN_FLIGHT = 256
PAYLOAD = "x" * 128
NODES = range(3)
DEADLINE = 120
SYSTEMS = ["zmesh", "nats, synced", "nats"]


class Client:
    def __init__(self, port: int, timeout: float = DEADLINE) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.inbox, self.rest = f"_INBOX.{uuid.uuid4().hex[:12]}", b""
        self.socket.sendall(f'CONNECT {{"verbose":false}}\r\nSUB {self.inbox} 1\r\n'.encode())

    def close(self) -> None:
        self.socket.close()

    def frame(self, subject: str, data: str) -> bytes:
        return f"PUB {subject} {self.inbox} {len(data)}\r\n{data}\r\n".encode()

    def lines(self) -> bytes:
        """Returns the complete lines that have arrived."""
        chunk = self.socket.recv(1 << 18)
        lines, end, self.rest = (self.rest + chunk).rpartition(b"\n")
        if not chunk or b'"error"' in lines or b"-ERR" in lines:
            raise ConnectionError(re.findall(rb'"error".*|-ERR.*', lines)[:1])
        if b"PING\r" in lines:
            self.socket.sendall(b"PONG\r\n")
        return lines + end

    def request(self, subject: str, data: str) -> Any:
        self.socket.sendall(self.frame(subject, data))
        while True:
            if reply := re.search(rb"^\{.*", self.lines(), re.MULTILINE):
                return json.loads(reply[0])

    def publish(self, subjects: list[str], count: int) -> float:
        frames = islice(cycle([self.frame(it, PAYLOAD) for it in subjects]), count)
        began, done, free = time.monotonic(), 0, IN_FLIGHT
        while done < count:
            self.socket.sendall(b"".join(islice(frames, free)))
            free = self.lines().count(b'"seq"')
            done += free
        return count / (time.monotonic() - began)

    def consume(self, count: int) -> float:
        began, done, requested = time.monotonic(), 0, 0
        acknowledgement = self.frame("%b", "+ACK")
        while done < count:
            while requested < count and requested - done <= IN_FLIGHT // 2:
                batch = min(IN_FLIGHT // 2, count - requested)
                self.socket.sendall(self.frame("$JS.API.CONSUMER.MSG.NEXT.S.C", json.dumps({"batch": batch})))
                requested += batch
            lines = self.lines()
            self.socket.sendall(b"".join(acknowledgement % it for it in re.findall(rb"\$JS\.ACK\S+", lines)))
            done += lines.count(b" 0\r\n")
        return count / (time.monotonic() - began)


class Cluster:
    def __init__(self, system: str, directory: Path, flags: tuple[str, ...]) -> None:
        self.system, self.directory, self.flags = system, directory, flags
        with ExitStack() as stack:
            probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(6)]
            self.ports = [int(it.getsockname()[1]) for it in probes]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def command(self, node: int) -> list[str]:
        data, listen = self.directory / f"n{node}", f"127.0.0.1:{self.ports[node]}"
        peers = [f"127.0.0.1:{it}" for it in self.ports[3:]]
        own = peers.pop(node)
        if self.system == "zmesh":
            command = [os.environ.get("ZMESH", "target/release/zmesh"), "serve", f"--id=n{node}", *self.flags]
            command += ["--members=n0,n1,n2", f"--data-dir={data}", f"--bind=tcp://{own}", f"--nats={listen}"]
            return command + [f"--peer=tcp://{it}" for it in peers]
        sync = {"sync_interval": "always"} if self.system == "nats, synced" else {}
        config = {
            "server_name": f"n{node}",
            "listen": listen,
            "jetstream": {"store_dir": str(data)} | sync,
            "cluster": {"name": "bench", "listen": own, "routes": [f"nats://{it}" for it in peers]},
        }
        data.with_suffix(".conf").write_text(json.dumps(config, indent=1))
        return [os.environ.get("NATS_SERVER", "nats-server"), "-c", f"{data}.conf"]

    def start(self, node: int) -> None:
        quiet = subprocess.DEVNULL
        self.processes[node] = subprocess.Popen(self.command(node), stdout=quiet, stderr=quiet)

    def kill(self, node: int) -> None:
        self.processes[node].kill()
        self.processes[node].wait()

    def retry(self, node: int, subject: str, data: str = "", timeout: float = 2) -> Any:
        deadline = time.monotonic() + DEADLINE
        while time.monotonic() < deadline:
            with suppress(OSError), closing(Client(self.ports[node], timeout)) as client:
                return client.request(subject, data)
            time.sleep(0.02)
        raise TimeoutError(f"{self.system}: {subject}")

    def call(self, method: str, **body: object) -> Any:
        return self.retry(0, f"$JS.API.{method}", json.dumps(body))

    def pause(self, node: int) -> float:
        began = time.monotonic()
        self.kill(node)
        self.retry((node + 1) % len(NODES), "s.0", PAYLOAD, timeout=0.25)
        pause = time.monotonic() - began
        self.start(node)
        self.retry(node, "s.0", PAYLOAD)
        return pause

    def peak_mebibytes(self) -> int:
        status = "".join(Path(f"/proc/{it.pid}/status").read_text() for it in self.processes.values())
        return max(map(int, re.findall(r"VmHWM:\s*(\d+)", status))) // 1024


@contextmanager
def running(system: str, *flags: str) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        cluster = Cluster(system, Path(directory), flags)
        for node in NODES:
            cluster.start(node)
            stack.callback(cluster.kill, node)
        cluster.call("STREAM.CREATE.S", name="S", subjects=["s.*"], num_replicas=3)
        cluster.call(
            "STREAM.CREATE.KV_B", name="KV_B", subjects=["$KV.B.>"], num_replicas=3, max_msgs_per_subject=1
        )
        cluster.call(
            "CONSUMER.CREATE.S.C", stream_name="S", config={"durable_name": "C", "ack_policy": "explicit"}
        )
        for node in NODES:
            cluster.retry(node, "$KV.B.0", PAYLOAD)
            cluster.retry(node, "$JS.API.CONSUMER.INFO.S.C")
        yield cluster


def compare(systems: list[str], count: int) -> None:
    keys = [f"$KV.B.{it}" for it in range(10_000)]
    print("| system | published/s | consumed/s | bucket writes/s | pause |\n|---|---:|---:|---:|---:|")
    for system in systems:
        with running(system) as cluster:
            rounds = []
            for node in NODES:
                with closing(Client(cluster.ports[node])) as client:
                    rounds.append(
                        (client.publish(["s.0"], count), client.consume(count), client.publish(keys, count))
                    )
            rates = " | ".join(f"{statistics.median(it):,.0f}" for it in zip(*rounds, strict=True))
            print(f"| {system} | {rates} | {max(map(cluster.pause, NODES)):.2f} s |", flush=True)


def scale(count: int) -> None:
    subjects = [f"s.{it}" for it in range(count // 100)]
    with running("zmesh", "--memory-max=512MiB") as cluster, closing(Client(cluster.ports[0])) as client:
        print(f"{count:,} messages on {len(subjects):,} subjects: {client.publish(subjects, count):,.0f}/s")
        print(f"consuming the oldest: {client.consume(len(subjects)):,.0f}/s")
        peak, began = cluster.peak_mebibytes(), time.monotonic()
        for node in NODES:
            cluster.kill(node)
            cluster.start(node)
        state = cluster.call("STREAM.INFO.S")["state"]
        print(f"restarting all members: {time.monotonic() - began:.1f} s")
        assert (state["messages"], state["num_subjects"]) == (count, len(subjects)), state
        found = cluster.call("STREAM.MSG.GET.S", seq=2, next_by_subj="s.0")
        assert found["message"]["seq"] == len(subjects) + 1, found
        print(f"peak resident memory of a member: {max(peak, cluster.peak_mebibytes())} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, help="per round [default: 100,000], or in total for --scale")
    parser.add_argument("--only", action="append", choices=SYSTEMS, help="measure this system")
    parser.add_argument("--scale", action="store_true", help="measure a large stream in small members")
    parser.add_argument("--test", action="store_true", help="only check that the benchmark runs")
    args = parser.parse_args()
    if args.test or not args.scale:
        compare(args.only or SYSTEMS, args.messages or (500 if args.test else 100_000))
    if args.test or args.scale:
        scale(args.messages or (2_000 if args.test else 10_000_000))


if __name__ == "__main__":
    main()
