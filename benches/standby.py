#!/usr/bin/env python3
"""Measures how a standby follows its source across a distance.

The source is written as fast as possible: alone, then with a mirror whose link to it has a delay.
The figures are the ratio of the two rates, the lag, and the ratio of the members' memory.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import socket
import tempfile
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any


def free_address() -> tuple[str, int]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return "127.0.0.1", int(server.getsockname()[1])


def url(address: tuple[str, int]) -> str:
    return f"tcp://{address[0]}:{address[1]}"


async def delay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float) -> None:
    """Forwards one direction of a connection, with each chunk late by the same time."""
    loop = asyncio.get_running_loop()

    def forward(chunk: bytes) -> None:
        if not writer.is_closing():
            writer.write(chunk)

    with suppress(ConnectionError):
        while chunk := await reader.read(1 << 20):
            loop.call_later(seconds, forward, chunk)
    loop.call_later(seconds, writer.close)


class Bench:
    def __init__(self, args: argparse.Namespace, stack: AsyncExitStack) -> None:
        self.args, self.stack = args, stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))

    async def start(self, *words: str) -> int:
        """Starts a command that runs until the end, and returns its process id."""
        quiet = asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_exec(self.args.zmesh, *words, stdout=quiet, stderr=quiet)
        self.stack.push_async_callback(process.wait)
        self.stack.callback(process.kill)
        return process.pid

    async def run(self, address: tuple[str, int], *words: str) -> list[Any]:
        options = ["--json", "--timeout", "60s", "--connect", url(address)]
        process = await asyncio.create_subprocess_exec(
            self.args.zmesh, *words, *options, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
        if process.returncode:
            raise SystemExit(f"zmesh {' '.join(words)} failed: {output.decode()}")
        return [json.loads(line) for line in output.splitlines()]

    async def member(self, name: str) -> tuple[tuple[str, int], int]:
        address, data = free_address(), str(self.directory / name)
        pid = await self.start(
            "serve", "--id", name, "--data-dir", data, "--bind", url(address), "--busy-poll", "0s"
        )
        await self.run(address, "log", "topics")
        return address, pid

    async def distant(self, address: tuple[str, int]) -> tuple[str, int]:
        """Returns an address that leads to this one, with the round trip."""

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            far_reader, far_writer = await asyncio.open_connection(*address)
            half = self.args.round_trip / 2
            await asyncio.gather(delay(reader, far_writer, half), delay(far_reader, writer, half))

        near = free_address()
        self.stack.callback((await asyncio.start_server(forward, *near, limit=1 << 20)).close)
        return near

    async def load(self, source: tuple[str, int]) -> float:
        words = ["--outstanding", "256", "--keys", str(self.args.keys), "--duration", f"{self.args.seconds}s"]
        words += ["--rate", str(self.args.rate)] if self.args.rate else []
        return float((await self.run(source, "bench", self.args.scenario, *words))[0]["per_second"])

    async def lag(self, standby: tuple[str, int]) -> float | None:
        """The seconds that the standby is behind, once it follows."""
        reports = await self.run(standby, "mirror", "status")
        return (
            float(reports[0].get("lag_seconds") or 0)
            if reports and reports[0]["state"] == "following"
            else None
        )

    async def trip(self, source: tuple[str, int], target: tuple[str, int]) -> float:
        """The seconds until a write arrives, since the mirror of a prefix reports its lag in revisions."""
        key = f"probe/{time.monotonic()}"
        await self.run(source, "kv", "set", key, "1")
        began = time.monotonic()
        while not await self.run(target, "kv", "list", key):
            await asyncio.sleep(0.1)
        return time.monotonic() - began

    async def measure(self) -> dict[str, float]:
        alone = await self.load((await self.member("alone"))[0])
        (source, source_pid), (standby, standby_pid) = (
            await self.member("source"),
            await self.member("standby"),
        )
        await self.start(
            "mirror",
            "--prefix=" if self.args.prefix else "--all",
            "--from",
            url(await self.distant(source)),
            "--connect",
            url(standby),
        )
        deadline = time.monotonic() + 60
        while await self.lag(standby) is None:
            if time.monotonic() > deadline:
                raise SystemExit("the standby does not follow")
            await asyncio.sleep(0.2)
        load, lags = asyncio.create_task(self.load(source)), []
        while not (await asyncio.wait([load], timeout=0.7))[0]:
            lag = await (self.trip(source, standby) if self.args.prefix else self.lag(standby))
            lags.append(float("inf") if lag is None else lag)
        peaks = peak_bytes(source_pid), peak_bytes(standby_pid)
        if not self.args.prefix:
            await self.run(standby, "mirror", "compare", "--from", url(source))
        return {
            "alone_per_second": alone,
            "rate_ratio": load.result() / alone,
            "lag_median_seconds": sorted(lags)[len(lags) // 2],
            "lag_max_seconds": max(lags),
            "source_peak_mib": peaks[0] / 2**20,
            "memory_ratio": peaks[1] / peaks[0],
        }


def peak_bytes(pid: int) -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("zmesh", help="the binary")
    parser.add_argument("--scenario", choices=["set", "append"], default="set")
    parser.add_argument("--prefix", action="store_true", help="mirror the keys as a prefix")
    parser.add_argument("--rate", type=int, help="writes per second, instead of as many as possible")
    parser.add_argument("--round-trip", type=float, default=0.2, metavar="SECONDS")
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--keys", type=int, default=200_000)
    async with AsyncExitStack() as stack:
        figures = await Bench(parser.parse_args(), stack).measure()
        print(json.dumps({name: round(value, 2) for name, value in figures.items()}))


if __name__ == "__main__":
    asyncio.run(main())
